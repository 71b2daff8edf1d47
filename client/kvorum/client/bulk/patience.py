"""Patience: how long a transfer may take, as a whole and from byte to byte."""

from __future__ import annotations

import time
from dataclasses import dataclass


@dataclass(slots=True)
class Patience:
    """How long a transfer may take.

    Attributes:
        end: when it has to be over, in seconds of the monotonic clock.
        stall_s: seconds without a byte after which the peer counts as hung.
    """

    end: float
    stall_s: float

    def wait_s(self) -> float:
        """Return how long the next wait may be; 0 or less if the time is over."""
        return min(self.end - time.monotonic(), self.stall_s)
