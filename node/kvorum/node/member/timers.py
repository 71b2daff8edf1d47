"""Lets tests shorten a node's long waits."""

from __future__ import annotations

import os
from typing import Final

SCALE_VARIABLE: Final = "_KVORUM_TIMER_SCALE"
"""It is no setting, because clients depend on the length of these waits."""


def scaled_s(duration_s: float) -> float:
    """Return a duration times the factor in `SCALE_VARIABLE`, if that is set."""
    return duration_s * float(os.environ.get(SCALE_VARIABLE) or 1)
