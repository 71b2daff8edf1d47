"""The event loop of a node's processes: uvloop, or asyncio's own where there is no such thing.

Every message of gRPC is several turns of the loop, and asyncio makes each of them in Python.

The heaps of a node's two processes outside the arena, each for what it allocates.

The control process receives megabyte frames by gRPC, on several threads, and frees them on others.
glibc gives each thread a heap of its own, and each would keep frames that are long gone: under 64
streams that measured 60 MB. So it has one heap, which keeps freed frames for the next transfer.

The data process has no gRPC; payloads go past its heap. What is large there are the columns of the
index, which grow by a sixteenth at a time. From the heap each growth would leave a hole that
hardly anything fits into; from the kernel it leaves nothing. At a million keys that measured 52 to
59 bytes a key.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Coroutine, Mapping
from typing import Any, Final

from kvorum.v1.malloc import SWITCH, TRIM_BYTES, set_option, tune

_LOG: Final = logging.getLogger(__name__)
_M_ARENA_MAX: Final = -8

COLUMN_BYTES: Final = 256 << 10
"""From this size on, the data process takes an allocation from the kernel and gives it back."""


def run(main: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine to its end on a new loop, as `asyncio.run` does."""
    try:
        import uvloop  # noqa: PLC0415  # not there on every system
    except ImportError:
        asyncio.run(main)
    else:
        uvloop.run(main)


def looked_at(done: asyncio.Future[Any]) -> None:
    """Look at a failure that nobody may be left to hear of, or the loop logs it as a defect."""
    if not done.cancelled():
        done.exception()


def prepare() -> bool:
    """Tune the allocator; to be called before the process has threads.

    Returns:
        Whether it had an effect; see `set_option`.
    """
    tuned = tune()
    single = set_option(_M_ARENA_MAX, 1)
    _LOG.debug("heap prepared: tuned=%s single=%s", tuned, single)
    return tuned and single


def environment() -> Mapping[str, str]:
    """Return the environment in which the data process starts with a heap of its own kind.

    glibc reads it before anything else runs; other C libraries do not know these names.
    """
    if os.environ.get(SWITCH) == "0":
        return {}
    return {
        "MALLOC_ARENA_MAX": "1",
        "MALLOC_MMAP_THRESHOLD_": str(COLUMN_BYTES),
        "MALLOC_TRIM_THRESHOLD_": str(TRIM_BYTES),
    }
