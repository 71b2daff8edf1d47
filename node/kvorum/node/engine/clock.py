"""The engine's event time and hybrid logical clock (HLC).

The HLC (Kulkarni et al., 2014) orders stores and deletes across nodes. A timestamp is 48 bits of
Unix milliseconds and a 16-bit counter, and exceeds every timestamp observed before.
"""

from __future__ import annotations

from typing import Final

from kvorum.core.errors import InvalidArgumentError

COUNTER_BITS: Final = 16

AHEAD_MS_MAX: Final = 60_000
"""Default for how far a peer's clock may be ahead of the local one."""


class Clock:
    """Time of the event being handled.

    Attributes:
        now_ms: Unix time; never decreases.
        stamp: sequence number of the event.
        skew_ms: correction added to `now_ms` for HLC timestamps.
    """

    __slots__ = ("_ahead_ms_max", "_last", "now_ms", "skew_ms", "stamp")

    def __init__(self, ahead_ms_max: int) -> None:
        self.now_ms = 0
        self.stamp = 0
        self.skew_ms = 0
        self._ahead_ms_max = ahead_ms_max
        self._last = 0

    def advance(self, now_ms: int) -> None:
        """Start an event at `now_ms`, or at the previous time if the clock went backwards."""
        if now_ms > self.now_ms:  # noqa: PLR1730  # `max` would double the time
            self.now_ms = now_ms
        self.stamp += 1

    def tick(self) -> int:
        """Return a new HLC timestamp."""
        self._last = max(self._last + 1, (self.now_ms + self.skew_ms) << COUNTER_BITS)
        return self._last

    def tick_many(self, count: int) -> int:
        """Reserve `count` consecutive HLC timestamps and return the first."""
        first = self.tick()
        self._last += count - 1
        return first

    def ago(self, lag_ms: int | None) -> int:
        """Return the HLC timestamp of `lag_ms` ago; 0 for None."""
        if lag_ms is None:
            return 0
        return max(self.now_ms + self.skew_ms - lag_ms, 0) << COUNTER_BITS

    @property
    def limit(self) -> int:
        """The largest HLC timestamp that is accepted now."""
        return (self.now_ms + self.skew_ms + self._ahead_ms_max + 1 << COUNTER_BITS) - 1

    def advance_past(self, hlc: int) -> None:
        """Advance the HLC past a timestamp from local storage, without checking it."""
        self._last = max(self._last, hlc)

    def adjust(self, skew_ms: int, *, is_sure: bool) -> bool:
        """Set the skew; return whether the HLC was too far ahead and was reset.

        The HLC moves backwards only if `is_sure`, because a wrong reset would reorder writes.
        """
        self.skew_ms = skew_ms
        if not is_sure or self._last <= self.limit:
            return False
        self._last = self.now_ms + skew_ms << COUNTER_BITS
        return True

    def observe(self, hlc: int) -> None:
        """Advance the HLC past a peer's timestamp.

        Raises:
            InvalidArgumentError: the timestamp is too far ahead; accepting it would spread the
                peer's clock error to this node.
        """
        ahead_ms = (hlc >> COUNTER_BITS) - self.now_ms - self.skew_ms
        if hlc <= 0 or ahead_ms > self._ahead_ms_max:
            raise InvalidArgumentError(
                f"peer timestamp {hlc} is {ahead_ms} ms ahead of the local clock",
                field="clock",
                limit=f"1 to {self._ahead_ms_max} ms ahead",
            )
        self._last = max(self._last, hlc)
