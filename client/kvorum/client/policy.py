"""NamespacePolicy: how the client asks a new namespace's blocks to be kept.

Consistency: how fresh a read of the strong tier is.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass
from typing import Final, Self, TypeVar

from kvorum.core import limits
from kvorum.core.codec_policy import CodecPolicy, codec_policy_of
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.validation import check_adaptive, check_at_writer
from kvorum.v1 import common_pb2, namespace_pb2

OneT = TypeVar("OneT", bound=enum.StrEnum)


class Tier(enum.StrEnum):
    """How much an acknowledged store promises."""

    EVENTUAL = "eventual"
    """One zone holds it; the others get it afterwards."""
    STRONG = "strong"
    """At least two zones hold it durably."""


class Locality(enum.StrEnum):
    """In which zones blocks lie."""

    SPREAD = "spread"
    """In those that each slot names: every zone holds as much as the others."""
    WRITER = "writer"
    """The only copy lies in its writer's zone, and nothing crosses zones until others read it."""


_TIERS: Final = {
    Tier.EVENTUAL: common_pb2.TIER_EVENTUAL,
    Tier.STRONG: common_pb2.TIER_STRONG,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class NamespacePolicy:
    """How blocks are kept. It counts when the namespace is made; a namespace keeps its own.

    Attributes:
        replicas: zones that hold each block, 1 to 3; 0 for two, or the zones there are if fewer.
        ttl_s: seconds after its store at which a block expires; 0 for never.
        idle_ttl_s: seconds after its last use at which a block expires; 0 for never.
        quota_bytes: bytes that the namespace may hold on one node; 0 for the node's whole arena.
        codec: how blocks are encoded: "raw", "lossless", "auto", "int8", "mixed" or "fp8"; the
            last three need a fingerprint whose `codec_class` names them.
        tier: "eventual", or "strong": stores are acknowledged once two zones have them durably, and
            reads are linearizable; a namespace keeps its tier.
        adaptive_ttl: whether nodes choose how long an unused block stays, from how blocks like it
            were used: no shorter than `idle_ttl_s`, and never past `ttl_s`.
        locality: "spread", or "writer": with one replica on the eventual tier, blocks stay in the
            zone where they were stored, and readers of other zones find them there.

    Raises:
        InvalidArgumentError: a value is out of its range, lifetimes are adaptive without both
            times, or blocks are to stay at their writer's and lie elsewhere.
    """

    replicas: int = 0
    ttl_s: float = 0.0
    idle_ttl_s: float = 0.0
    quota_bytes: int = 0
    codec: CodecPolicy | str = CodecPolicy.RAW
    adaptive_ttl: bool = False
    tier: Tier | str = "eventual"
    locality: Locality | str = "spread"

    def __post_init__(self) -> None:
        object.__setattr__(self, "tier", _one_of(Tier, self.tier, "tier"))
        object.__setattr__(self, "locality", _one_of(Locality, self.locality, "locality"))
        object.__setattr__(self, "codec", codec_policy_of(self.codec, "policy.codec"))
        self._check_count("replicas", limits.REPLICAS_MAX)
        self._check_count("quota_bytes", 2**63 - 1)
        for name in ("ttl_s", "idle_ttl_s"):
            value = getattr(self, name)
            number = isinstance(value, int | float) and not isinstance(value, bool)
            if not number or not math.isfinite(value) or not 0 <= value <= 2**40:
                raise InvalidArgumentError(
                    f"{name} is {value!r}", field=f"policy.{name}", limit="0 or more seconds"
                )
        if self.adaptive_ttl:
            check_adaptive(self.ttl_s, self.idle_ttl_s, "policy.adaptive_ttl")
        if self.locality is Locality.WRITER:
            check_at_writer(
                self.replicas, is_strong=self.tier is Tier.STRONG, field="policy.locality"
            )

    def _check_count(self, name: str, high: int) -> None:
        value = getattr(self, name)
        if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= high:
            raise InvalidArgumentError(
                f"{name} is {value!r}", field=f"policy.{name}", limit=f"0 to {high}"
            )

    def to_message(self) -> namespace_pb2.NamespacePolicy:
        """Return the policy as it travels."""
        codec = codec_policy_of(self.codec, "policy.codec")
        return namespace_pb2.NamespacePolicy(
            tier=_TIERS[Tier(self.tier)],
            replicas=self.replicas,
            ttl_ms=math.ceil(self.ttl_s * 1000),
            idle_ttl_ms=math.ceil(self.idle_ttl_s * 1000),
            quota_bytes=self.quota_bytes,
            codec=namespace_pb2.CodecPolicy.Value(f"CODEC_POLICY_{codec.name}"),
            adaptive_ttl=self.adaptive_ttl,
            locality=namespace_pb2.Locality.Value(f"LOCALITY_{Locality(self.locality).name}"),
        )

    @classmethod
    def from_message(cls, message: namespace_pb2.NamespacePolicy) -> Self:
        """Return the policy that a message carries."""
        return cls(
            tier=Tier.STRONG if message.tier == common_pb2.TIER_STRONG else Tier.EVENTUAL,
            replicas=message.replicas,
            ttl_s=message.ttl_ms / 1000,
            idle_ttl_s=message.idle_ttl_ms / 1000,
            quota_bytes=message.quota_bytes,
            codec=codec_policy_of(message.codec, "policy.codec"),
            adaptive_ttl=message.adaptive_ttl,
            locality=(
                Locality.WRITER
                if message.locality == namespace_pb2.LOCALITY_WRITER
                else Locality.SPREAD
            ),
        )


def _one_of(kind: type[OneT], value: str, name: str) -> OneT:
    try:
        return kind(value)
    except ValueError as error:
        raise InvalidArgumentError(
            f"{name} is {shown(value)}",
            field=f"policy.{name}",
            limit=" or ".join(one.value for one in kind),
        ) from error


DEFAULT_POLICY: Final = NamespacePolicy()
"""What a client asks for if it says nothing else."""


class Consistency(enum.StrEnum):
    """What a read of the strong tier sees; reads of the eventual tier don't have the choice."""

    LINEARIZABLE = "linearizable"
    """Every write that was acknowledged before the read began."""
    REPLICA = "replica"
    """What the node that answers has, which says how old that may be; it needs no majority."""

    @property
    def number(self) -> common_pb2.ReadConsistency.ValueType:
        """How it travels."""
        return _NUMBERS[self]


_NUMBERS: Final = {
    # The same, in fewer bytes, and what the eventual tier was always asked for.
    Consistency.LINEARIZABLE: common_pb2.READ_CONSISTENCY_UNSPECIFIED,
    Consistency.REPLICA: common_pb2.READ_CONSISTENCY_REPLICA,
}


_USUAL: Final = Consistency.LINEARIZABLE


def check_consistency(value: Consistency | str) -> Consistency:
    """Return a consistency.

    Raises:
        InvalidArgumentError: it is none.
    """
    if value is _USUAL:  # asking the enumeration takes 0.3 us
        return _USUAL
    try:
        return Consistency(value)
    except ValueError as error:
        raise InvalidArgumentError(
            f"consistency is {shown(value)}",
            field="consistency",
            limit=" or ".join(one.value for one in Consistency),
        ) from error
