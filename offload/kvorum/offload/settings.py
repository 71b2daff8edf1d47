"""Settings that select an offload engine and control its fallback."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvorum.core import limits
from kvorum.core.config.settings import (
    DURATION,
    INTEGER,
    TEXT,
    check_fields,
    require_order,
    setting,
)
from kvorum.offload.item_engine import PENDING_ITEMS_MAX, WORKERS_MAX

SOFTWARE: Final = "software"
_WAIT_S: Final = (1e-6, 3_600)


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

    engine: str = setting(SOFTWARE, TEXT, 1, limits.OFFLOAD_CHARS_MAX)
    strict: bool = False
    workers: int = setting(0, INTEGER, 0, WORKERS_MAX)
    pending_items_max: int = setting(PENDING_ITEMS_MAX, INTEGER, 1, 1 << 20)
    start_s: float = setting(5.0, DURATION, *_WAIT_S)
    deadline_s: float = setting(0.1, DURATION, *_WAIT_S)
    deadline_s_per_mib: float = setting(0.02, DURATION, *_WAIT_S)
    verify_every: int = setting(16, INTEGER, 0, 1 << 20)
    failures_max: int = setting(3, INTEGER, 1, 1_000)
    open_s: float = setting(1.0, DURATION, *_WAIT_S)
    open_s_max: float = setting(60.0, DURATION, *_WAIT_S)

    def __post_init__(self) -> None:
        check_fields(self, "settings.")
        require_order(self, "settings.open_s", "open_s_max")
