"""Event loop, descriptor limit and malloc setup for a node's two processes.

uvloop is preferred because each gRPC message costs several loop iterations.

The control process allocates megabyte frames on several gRPC threads and frees them on others.
glibc's per-thread arenas would each retain freed frames (60 MB under 64 streams), so it uses a
single arena that reuses them.

The data process's large allocations are index columns, which grow by a sixteenth at a time. On the
heap each growth would leave a hole (52 to 59 bytes per key at a million keys), so they are
allocated with mmap.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import resource
from collections.abc import Coroutine, Mapping
from typing import Any, Final, TypeVar

from kvorum.system.memory.malloc import SWITCH, TRIM_BYTES, set_option, tune

_LOG: Final = logging.getLogger(__name__)
_M_ARENA_MAX: Final = -8
_YOUNG_OBJECTS_MAX: Final = 5_000
_DESCRIPTORS: Final = 1 << 20

COLUMN_BYTES: Final = 256 << 10
"""The data process's mmap threshold."""

_T = TypeVar("_T")


def run(main: Coroutine[Any, Any, _T]) -> _T:
    """Like `asyncio.run`, but on uvloop if it is installed, and with more file descriptors."""
    raise_descriptor_limit()
    try:
        import uvloop  # noqa: PLC0415  # not available on every platform
    except ImportError:
        return asyncio.run(main)
    return uvloop.run(main)


def freeze_gc() -> None:
    """Exclude long-lived objects, such as modules and index columns, from garbage collection.

    At 300,000 keys this cuts the data process's full collection from 33 ms to 2 ms. The young
    generation also grows beyond the objects of a large request, which are all freed when it ends.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS_MAX)


def raise_descriptor_limit() -> None:
    """Raise the soft limit on open files, often 1,024, to the hard limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _DESCRIPTORS if hard == resource.RLIM_INFINITY else min(hard, _DESCRIPTORS)
    if 0 <= soft < wanted:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def descriptor_limit() -> int:
    """Return the number of files that this process may have open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return _DESCRIPTORS if soft == resource.RLIM_INFINITY else soft


async def await_shared(shared: asyncio.Future[_T]) -> _T:
    """Like `asyncio.shield`, which since Python 3.14 logs an error that its waiter has left."""
    await asyncio.wait((shared,))
    return shared.result()


def ignore_exception(done: asyncio.Future[Any]) -> None:
    """Mark a future's exception as retrieved, so that the loop does not log it."""
    if not done.cancelled():
        done.exception()


def tune_malloc() -> bool:
    """Tune malloc for the control process and return whether that took effect.

    Call it before any thread is started.
    """
    tuned = tune()
    single = set_option(_M_ARENA_MAX, 1)
    _LOG.debug("malloc configured: tuned=%s single_arena=%s", tuned, single)
    return tuned and single


def malloc_environment() -> Mapping[str, str]:
    """Return the glibc malloc variables for the data process. Other C libraries ignore them."""
    if os.environ.get(SWITCH) == "0":
        return {}
    return {
        "MALLOC_ARENA_MAX": "1",
        "MALLOC_MMAP_THRESHOLD_": str(COLUMN_BYTES),
        "MALLOC_TRIM_THRESHOLD_": str(TRIM_BYTES),
    }
