"""Polling: whether to look again and again for a moment instead of sleeping at once. Pure.

A thread that sleeps until bytes come is woken late: by 30 µs on a virtual machine, and whoever
sends the bytes pays for waking it. Where request follows answer and answer follows request, looking
for another 200 µs is cheaper for both. Where it isn't, it must not cost much: see `Polling`.
"""

from __future__ import annotations

from typing import Final

SPAN_S_DEFAULT: Final = 200e-6
SPAN_S_MAX: Final = 0.01

_SHARE: Final = 0.01
"""Of a processor, that polls in vain may take for ever."""
_EARNED: Final = 0.25
"""Spans that something that came while it was looked for earns."""
_SAVED: Final = 4.0
"""Spans that may be saved up."""
_LOST_S: Final = 100e-6
"""Seconds between two looks after which somebody else must have had the processor."""


class Polling:
    """Decides for one who waits. It has a budget of time that it may waste, and polls while it can.

    A poll in vain is paid from the budget; one that brought something earns. So a client of a near
    node polls always, one of a far node hardly ever. Whoever loses the processor while he looks is
    in somebody's way, perhaps in that of the one he waits for: the budget is gone.

    All times are seconds of one monotonic clock.

    Args:
        span_s: seconds that one poll takes at most; 0 to sleep always.
    """

    __slots__ = ("_began_s", "_budget_s", "_looked_s", "_noted_s", "_span_s")

    def __init__(self, span_s: float) -> None:
        self._span_s = span_s
        self._budget_s = _SAVED * span_s
        self._began_s = self._looked_s = self._noted_s = 0.0

    def begin(self, now_s: float) -> bool:
        """Return whether to look from now on rather than to sleep."""
        span_s = self._span_s
        if self._budget_s < span_s:
            self._budget_s += _SHARE * (now_s - self._noted_s)
            self._noted_s = now_s
            if self._budget_s < span_s:
                return False
        self._began_s = self._looked_s = now_s
        return span_s > 0

    def goes_on(self, now_s: float) -> bool:
        """Return whether to look again, when nothing had come by now."""
        if now_s - self._looked_s > _LOST_S:
            self._budget_s, self._noted_s = 0.0, now_s
            return False
        self._looked_s = now_s
        if now_s - self._began_s < self._span_s:
            return True
        self._budget_s -= self._span_s
        self._noted_s = now_s
        return False

    def came(self) -> None:
        """Note that something came while it was looked for."""
        self._budget_s = min(self._budget_s + _EARNED * self._span_s, _SAVED * self._span_s)
