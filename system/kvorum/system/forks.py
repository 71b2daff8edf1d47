"""Keeps processes forked from a client's process from crashing or hanging in gRPC.

gRPC's asyncio API does not support `fork`, yet its C core installs fork handlers by default, which
restart its threads in the child. This module disables them and, in case that comes too late, also
works around the crash that they cause. See docs/guides/environments.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import select
import selectors
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

from kvorum.core import error_fields
from kvorum.core.errors import InvalidArgumentError
from kvorum.system.grpc_poller import poller_threads

T = TypeVar("T")

_POLLER_STACK_BYTES: Final = 1 << 20
_RESETS: Final = WeakKeyDictionary[object, Callable[[Any], None]]()


class ForkState:
    """The fork state of this process.

    Attributes:
        count: forks between the import and this process; cheaper to compare than `os.getpid`.
        had_poller: whether gRPC's asyncio poller thread was running at the last fork.
        had_core: whether the threads of gRPC's C core were running at the last fork.
        grpc_is_broken: whether this process inherited gRPC's state without those threads.
        loop: the event loop that was running in the thread that last forked.
        stack_lock: guards `threading.stack_size`, which is process-wide.
    """

    count = 0
    had_poller = had_core = False
    grpc_is_broken = False
    loop: asyncio.AbstractEventLoop | None = None
    stack_lock = threading.Lock()


def reset_after_fork(owner: T, reset: Callable[[T], None]) -> None:
    """Call `reset(owner)` now and in every forked child, to create locks and threads."""
    _RESETS[owner] = reset
    reset(owner)


def check_grpc_usable() -> None:
    """Fail early where gRPC calls would never complete.

    Raises:
        InvalidArgumentError: this process was forked while gRPC was running.
    """
    if ForkState.grpc_is_broken:
        raise InvalidArgumentError(
            "cannot use a client in a process that was forked while gRPC was running",
            field=error_fields.CLIENT,
            hint="fork before opening a client, or use the start method 'spawn' or 'forkserver'",
        )


@contextlib.contextmanager
def small_poller_stack() -> Iterator[None]:
    """Give gRPC's asyncio poller thread, which the first channel starts, a small stack.

    The fork handlers fail pending calls in the child, which follows a pointer into the stack of
    that thread (`pollset_kick` in `ev_epoll1_linux.cc`). By then glibc has reused the stack for one
    of gRPC's new threads, unless it is too small for them.
    """
    with ForkState.stack_lock, contextlib.ExitStack() as stack:
        if not poller_threads():
            stack.callback(threading.stack_size, threading.stack_size(_POLLER_STACK_BYTES))
        yield


def _thread_names() -> list[bytes]:
    names = []
    for task in Path("/proc/self/task").glob("*"):
        with contextlib.suppress(OSError):  # the thread has exited
            names.append((task / "comm").read_bytes())
    return names


def _before_fork() -> None:
    ForkState.had_poller = bool(poller_threads())
    ForkState.had_core = b"event_engine\n" in _thread_names()
    ForkState.loop = None
    with contextlib.suppress(RuntimeError):
        ForkState.loop = asyncio.get_running_loop()


def _detach(loop: asyncio.AbstractEventLoop) -> None:
    """Keep a child that exits through `asyncio.run` from disturbing its parent.

    It would cancel the parent's calls on the shared connections, and remove the parent's wake-up
    socket from the shared epoll instance. asyncio has no public way to prevent either.
    """
    for task in asyncio.all_tasks(loop):
        asyncio._unregister_task(task)  # noqa: SLF001
    selector = getattr(loop, "_selector", None)
    if sys.platform == "linux" and isinstance(selector, selectors.EpollSelector):
        with select.epoll() as empty:
            os.dup2(empty.fileno(), selector.fileno(), inheritable=False)


def _after_fork_in_child() -> None:
    ForkState.count += 1
    ForkState.stack_lock = threading.Lock()
    # gRPC's fork handlers, if they are on, have restarted the core's threads but not the poller.
    if ForkState.had_poller or (ForkState.had_core and len(_thread_names()) == 1):
        ForkState.grpc_is_broken = True
        # Finalizers of inherited channels would use the parent's connections, and the last one
        # would wait forever for the poller thread.
        gc.freeze()
        if ForkState.loop is not None:
            _detach(ForkState.loop)
    for owner, reset in list(_RESETS.items()):
        reset(owner)


# grpcio 1.85 reads this at import, 1.86 at its first use.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
