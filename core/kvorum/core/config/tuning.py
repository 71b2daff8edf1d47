"""The settings that the autoscaler switches on running nodes, and their encoding as a policy."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, fields
from typing import Final, Self

from kvorum.core.errors import InvalidArgumentError, shown

TUNING_POLICY: Final = "autoscaler/tuning"
COMPACTED_POLICY: Final = "autoscaler/compacted"
"""Set for good before compaction first starts, because blocks stay encoded after it ends."""
DEFAULT_EVICTION: Final = "learned"
EVICTIONS: Final = (
    DEFAULT_EVICTION,
    "prefix-lru",
    "radix-lru",
    "lfu",
    "lru-k",
    "hybrid",
    "s3-fifo",
)
"""Names of the eviction policies: the keys of a node's `eviction.registry.POLICIES`."""
_ALIASES: Final = {"lru": "radix-lru", "prefix-lru": "radix-lru"}


def canonical_eviction(name: str) -> str:
    """Return the name of the eviction policy that an alias stands for."""
    return _ALIASES.get(name, name)


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuning:
    """Overrides of the nodes' settings. The defaults override nothing.

    Attributes:
        compact: compress the colder blocks, and copy them to the cold tier earlier.
        eviction: name of an eviction policy, or "lru"; empty for each node's own setting.
        warm: load popular prefixes from the cold tier into the arena.

    Raises:
        InvalidArgumentError: a value is invalid.
    """

    compact: bool = False
    eviction: str = ""
    warm: bool = False

    def __post_init__(self) -> None:
        for name in ("compact", "warm"):
            if not isinstance(value := getattr(self, name), bool):
                raise InvalidArgumentError(
                    f"invalid {name}: {shown(value)}", field=name, limit="true or false"
                )
        if self.eviction not in ("", *EVICTIONS, *_ALIASES):
            raise InvalidArgumentError(
                f"unknown eviction policy {shown(self.eviction)}",
                field="eviction",
                limit="one of " + ", ".join(sorted({*EVICTIONS, *_ALIASES})),
            )

    def encode(self) -> bytes:
        """Return the value of the policy: a JSON object, or nothing for the defaults."""
        return b"" if self == Tuning() else json.dumps(asdict(self)).encode()

    @classmethod
    def decode(cls, value: bytes) -> Self:
        """Parse the value of the policy. Keys of a later release are ignored.

        Raises:
            InvalidArgumentError: the value is malformed.
        """
        try:
            found = json.loads(value or b"{}")
        except (ValueError, RecursionError):
            found = None
        if not isinstance(found, dict):
            raise InvalidArgumentError("the tuning is not a JSON object", field=TUNING_POLICY)
        return cls(**{one.name: found[one.name] for one in fields(cls) if one.name in found})
