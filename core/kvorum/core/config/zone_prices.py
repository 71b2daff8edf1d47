"""The prices of moving KV between zones and of computing it again, and the budget for copies."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, fields
from typing import Final, Self

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.validation import check_real

PRICES_POLICY: Final = "autoscaler/prices"
GB: Final = 1e9
PRICE_MAX: Final = 1e9

_RANGES: Final = {
    "cross_zone_price": (0, PRICE_MAX),
    "gpu_price": (0, PRICE_MAX),
    "prefill_bytes_per_s": (1, 1e15),
    "copy_share": (0, 1),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ZonePrices:
    """A cluster's prices, in any one currency. The defaults are those of Llama 3 8B on an H100.

    Attributes:
        cross_zone_price: of 1 GB between zones; 0 if that is free.
        gpu_price: of one GPU for an hour.
        prefill_bytes_per_s: KV that one GPU computes.
        copy_share: share of the saved GPU cost that copies in other zones may spend.

    Raises:
        InvalidArgumentError: a value is out of range.
    """

    cross_zone_price: float = 0.0
    gpu_price: float = 2.5
    prefill_bytes_per_s: float = 4e9
    copy_share: float = 0.1

    def __post_init__(self) -> None:
        for name, (low, high) in _RANGES.items():
            check_real(getattr(self, name), low, high, name)

    @property
    def recompute_price(self) -> float:
        """The price of computing 1 GB of KV."""
        return self.gpu_price / 3_600 * GB / self.prefill_bytes_per_s

    @property
    def is_fetch_cheaper(self) -> bool:
        """Whether fetching KV from another zone costs no more than computing it."""
        return self.cross_zone_price <= self.recompute_price

    def encode(self) -> bytes:
        """Return the value of the policy."""
        return json.dumps(asdict(self)).encode()

    @classmethod
    def decode(cls, value: bytes) -> Self:
        """Parse the value of the policy. Keys of a later release are ignored.

        Raises:
            InvalidArgumentError: the value is malformed.
        """
        try:
            found = json.loads(value)
        except (ValueError, RecursionError):
            found = None
        if not isinstance(found, dict):
            raise InvalidArgumentError("the prices are not a JSON object", field=PRICES_POLICY)
        return cls(**{one.name: found[one.name] for one in fields(cls) if one.name in found})


class CopyBudget:
    """The bytes that one node may copy between zones for pinned and much-used prefixes.

    Restored bytes earn it. Pins may overdraw it, so that they are copied before anything is saved.

    Invariant: the balance is at most `limit_bytes`, and pins are allowed down to `-limit_bytes`.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._balance = 0.0
        self._restored_bytes = 0
        self._is_free = False

    def earn(self, restored_bytes: int, prices: ZonePrices) -> None:
        """Credit the growth of `restored_bytes`, which is a total."""
        new_bytes, self._restored_bytes = restored_bytes - self._restored_bytes, restored_bytes
        self._is_free = not prices.cross_zone_price
        if not self._is_free:
            spendable = max(new_bytes, 0) * prices.recompute_price * prices.copy_share
            earned = spendable / prices.cross_zone_price
            self._balance = min(self._balance + earned, self._limit_bytes)

    def allows(self, size_bytes: int, *, is_pinned: bool) -> bool:
        """Return whether a copy fits in the budget."""
        return self._is_free or size_bytes <= self._balance + self._limit_bytes * is_pinned

    def spend(self, size_bytes: int) -> None:
        """Charge a copy."""
        self._balance -= 0 if self._is_free else size_bytes
