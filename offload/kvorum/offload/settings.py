"""Settings that select an offload engine and control its fallback."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.offload.item_engine import PENDING_ITEMS_MAX, WORKERS_MAX

SOFTWARE: Final = "software"
_COUNTS: Final = {
    "workers": (0, WORKERS_MAX),
    "pending_items_max": (1, 1 << 20),
    "verify_every": (0, 1 << 20),
    "failures_max": (1, 1_000),
}
_SECONDS: Final = ("start_s", "deadline_s", "deadline_s_per_mib", "open_s", "open_s_max")


@dataclass(frozen=True, slots=True, kw_only=True)
class OffloadSettings:
    """Which engine runs, and when software takes over.

    Attributes:
        engine: `software`, `isal`, or the name of a plug-in.
        strict: raise an error if the plug-in is rejected, instead of logging a warning and using
            software.
        workers: software threads; 0 for one per core, at most 4.
        pending_items_max: items that may be queued or running.
        start_s: time for a plug-in to load and pass its self-test.
        deadline_s: base deadline of one plug-in call; software does the unfinished items.
        deadline_s_per_mib: additional deadline per MiB.
        verify_every: verify every Nth plug-in result in software; 1 verifies all, 0 none.
        failures_max: consecutive failures or timeouts that open the plug-in's circuit breaker.
        open_s: wait before the next self-test; doubles after each failure.
        open_s_max: the longest such wait.

    Raises:
        InvalidArgumentError: a value is out of range, or two values conflict.
    """

    engine: str = SOFTWARE
    strict: bool = False
    workers: int = 0
    pending_items_max: int = PENDING_ITEMS_MAX
    start_s: float = 5.0
    deadline_s: float = 0.1
    deadline_s_per_mib: float = 0.02
    verify_every: int = 16
    failures_max: int = 3
    open_s: float = 1.0
    open_s_max: float = 60.0

    def __post_init__(self) -> None:
        if not isinstance(self.engine, str) or not 0 < len(self.engine) <= limits.OFFLOAD_CHARS_MAX:
            raise InvalidArgumentError(
                f"engine is {shown(self.engine)}",
                field="settings.engine",
                limit=f"1 to {limits.OFFLOAD_CHARS_MAX} characters",
            )
        for name, (low, high) in _COUNTS.items():
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
                raise _range_error(name, value, f"{low} to {high}")
        for name in _SECONDS:
            value = getattr(self, name)
            is_number = isinstance(value, int | float) and not isinstance(value, bool)
            if not is_number or not math.isfinite(value) or not 1e-6 <= value <= 3_600.0:
                raise _range_error(name, value, "1e-06 to 3600")
        if self.open_s > self.open_s_max:
            raise _range_error("open_s", self.open_s, "open_s_max")


def _range_error(name: str, value: object, limit: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"{name} is {shown(value)}", field=f"settings.{name}", limit=limit)
