"""Tunes glibc's allocator for large transfers.

By default glibc maps and unmaps each allocation over 128 KiB, so every received megabyte
page-faults and transfers run at half speed. The thresholds are process-wide;
`KVORUM_MALLOC_TUNING=0` leaves them unchanged.
"""

from __future__ import annotations

import ctypes
import logging
import os
import sys
from typing import Final

_LOG: Final = logging.getLogger(__name__)

SWITCH: Final = "KVORUM_MALLOC_TUNING"

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
MMAP_BYTES: Final = 32 << 20  # the most that glibc accepts
TRIM_BYTES: Final = 128 << 20


def tune() -> bool:
    """Make glibc keep freed blocks of up to 32 MiB, 128 MiB in total; return whether it worked."""
    # The first option selects heap or mmap; the second controls when the heap shrinks.
    done = set_option(_M_MMAP_THRESHOLD, MMAP_BYTES) and set_option(_M_TRIM_THRESHOLD, TRIM_BYTES)
    _LOG.debug("malloc tuned: ok=%s", done)
    return done


def set_option(option: int, value: int) -> bool:
    """Set a `mallopt` option; return False without glibc or if tuning is disabled."""
    if os.environ.get(SWITCH) == "0" or not sys.platform.startswith("linux"):
        return False
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (AttributeError, OSError):
        return False  # musl has no mallopt
    mallopt.argtypes, mallopt.restype = (ctypes.c_int, ctypes.c_int), ctypes.c_int
    return bool(mallopt(option, value))
