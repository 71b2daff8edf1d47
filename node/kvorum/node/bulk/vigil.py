"""Vigil: keeps the event loop from sleeping for a moment after a request, because another follows.

While something is to be called soon, the loop asks the kernel for news without waiting for them.
What `Polling` says of a client's wait is true here, too; see there for what it may cost.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from kvorum.core.busy_poll import Polling

_now: Final = time.monotonic


class Vigil:
    """One loop's.

    Args:
        call_soon: has the loop call something, after it has looked for news.
        poll_s: seconds after the last news that it stays awake, if that pays; 0 to sleep at once.
    """

    __slots__ = ("_call_soon", "_lasts", "_polling")

    def __init__(self, call_soon: Callable[[Callable[[], None]], object], poll_s: float) -> None:
        self._call_soon = call_soon
        self._polling = Polling(poll_s)
        self._lasts = False

    def news(self) -> None:
        """Something came, and has been dealt with."""
        polling = self._polling
        if self._lasts:
            polling.came()
        begins = polling.begin(_now())
        if begins and not self._lasts:
            self._lasts = True
            self._call_soon(self._look)

    def _look(self) -> None:
        if self._polling.goes_on(_now()):
            self._call_soon(self._look)
        else:
            self._lasts = False
