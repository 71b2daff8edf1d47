"""Lets the ranks of one host that hold the same KV, as with MLA, share one copy of each window.

That is for the blocks that they cannot read in place, such as those that arrive over the network.
All ranks get the same loads in the same order, so they number their windows alike. The windows take
turns in a ring of slots in shared memory. The first rank to reach a window fetches and verifies it
there, and each rank's GPU then reads that memory.

A slot's file is locked exclusively while it is filled, and shared while it is read. A rank that has
no slot, because it is far behind or shared memory is full, fetches into its own buffer.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from kvorum.client.engines.shared.shared_files import SharedFiles
from kvorum.wire.connections.shared_memory import StagingArea

_FREE_BYTES_MIN: Final = 256 << 20
"""Shared memory that is left to vLLM and NCCL, which crash if it runs out."""
_WAIT_S_MAX: Final = 0.5
"""Longest wait for a slower rank to read a slot. It is not awaited again until it has caught up."""
_POLL_S: Final = 0.001
_TURN, _TAG, _SIZE, _FIRST_RANK = range(4)
"""The words of a slot's state: what it holds, and then the last turn that each rank has ended."""
_WORD_BYTES: Final = 8

Fetch: TypeAlias = Callable[[StagingArea | None], int]
"""Fills the start of an area, or else the caller's buffer; returns the bytes that are intact."""


class Window(NamedTuple):
    """Verified KV: `size` bytes at the start of `area`, or of the caller's buffer."""

    area: StagingArea | None
    size: int


class SharedWindows:
    """One rank's end of the ring. Thread-safe.

    Each rank calls `load` or `skip` for every window, with numbers that count up from 0.
    """

    def __init__(
        self, directory: Path, rank: int, ranks: int, slots: int, window_bytes: int
    ) -> None:
        self._files = SharedFiles(directory) if ranks > 1 else None
        paths = [directory / str(at) for at in range(slots)]
        self._slots = [_Slot(path, rank, ranks, window_bytes) for path in paths]

    @property
    def is_shared(self) -> bool:
        """Whether other ranks need the same windows, which then rarely use the caller's buffer."""
        return self._files is not None

    @contextlib.contextmanager
    def load(self, number: int, tag: int, fetch: Fetch) -> Iterator[Window]:
        """Yield a window, which stays valid until the exit. `tag` identifies its blocks."""
        slot, turn = self._slot(number)
        with contextlib.ExitStack() as stack:
            window = None
            if slot is not None:
                stack.callback(slot.end, turn)
                window = stack.enter_context(slot.read(turn, tag, fetch))
            yield window or Window(None, fetch(None))

    def skip(self, number: int) -> None:
        """Record that this rank does not need a window, or no longer does."""
        slot, turn = self._slot(number)
        if slot is not None:
            slot.end(turn)

    def close(self) -> None:
        """Release the slots. No window may be in use."""
        for slot in self._slots:
            slot.close()
        if self._files:
            self._files.remove()
            self._files.close()

    def _slot(self, number: int) -> tuple[_Slot | None, int]:
        """Return a window's slot, if it can be mapped, and its turn there from 1."""
        earlier_turns, at = divmod(number, len(self._slots))
        slot = self._slots[at]
        return slot if self._files and slot.open() else None, earlier_turns + 1


class _Slot:
    """A file with a window and its state.

    A file lock belongs to the descriptor, so `_lock` admits one thread of this rank at a time.
    """

    def __init__(self, path: Path, rank: int, ranks: int, window_bytes: int) -> None:
        self._path = path
        self._rank = rank
        self._state_offset = window_bytes + -window_bytes % _WORD_BYTES
        self._file_bytes = self._state_offset + _WORD_BYTES * (_FIRST_RANK + ranks)
        self._lock = threading.Lock()
        self._handle = -1
        self._area: StagingArea | None = None
        self._state = np.empty(0, np.uint64)
        self._has_name = True

    def open(self) -> bool:
        """Map the file on its first use; return False if there is no room for it."""
        if self._area is None:
            with self._lock, contextlib.suppress(OSError):
                if self._area is None:
                    self._map()
        return self._area is not None

    @contextlib.contextmanager
    def read(self, turn: int, tag: int, fetch: Fetch) -> Iterator[Window | None]:
        """Yield the window of a turn, fetching it if needed; None if the slot has another one."""
        state, wait_until_s = self._state, time.monotonic() + _WAIT_S_MAX
        while True:
            with self._lock:
                try:
                    fcntl.flock(self._handle, fcntl.LOCK_SH)  # a fetch has a deadline
                    is_late = time.monotonic() > wait_until_s
                    if state[_TURN] < turn and (is_late or not self._is_unread(turn - 1)):
                        self._try_fill(turn, tag, fetch)
                    if state[_TURN] == turn and state[_TAG] == tag:
                        yield Window(self._area, int(state[_SIZE]))
                        return
                finally:
                    fcntl.flock(self._handle, fcntl.LOCK_UN)
            if is_late or state[_TURN] > turn or (state[_TURN] == turn and state[_TAG] != tag):
                break
            time.sleep(_POLL_S)
        yield None

    def end(self, turn: int) -> None:
        """Record that this rank no longer needs the window of a turn."""
        ended = self._state[_FIRST_RANK:]
        ended[self._rank] = max(turn, int(ended[self._rank]))
        if self._has_name and ended.all():  # every rank has mapped it, so a kill leaks nothing
            self._has_name = False
            self._path.unlink(missing_ok=True)

    def close(self) -> None:
        """Unmap the file."""
        if self._area is not None:
            self._state = np.empty(0, np.uint64)
            self._area.close()
            self._area = None
            os.close(self._handle)

    def _map(self) -> None:
        self._path.parent.mkdir(0o700, exist_ok=True)
        with contextlib.ExitStack() as on_failure:
            handle = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            on_failure.callback(os.close, handle)
            if is_new := os.fstat(handle).st_size < self._file_bytes:
                if shutil.disk_usage(self._path.parent).free < self._file_bytes + _FREE_BYTES_MIN:
                    return
                # A write to a page that cannot be allocated would kill the process.
                os.posix_fallocate(handle, 0, self._file_bytes)
            area = StagingArea(handle, self._file_bytes)
            on_failure.pop_all()
        if is_new:
            area.use_huge_pages()
        self._handle = handle
        self._state = area.array[self._state_offset :].view(np.uint64)
        self._area = area

    def _is_unread(self, turn: int) -> bool:
        """Return whether a rank still needs the window of a turn, and has ended the one before."""
        return turn - 1 in self._state[_FIRST_RANK:].tolist()

    def _try_fill(self, turn: int, tag: int, fetch: Fetch) -> None:
        """Fetch a window unless another rank uses the slot. The shared lock is held afterwards."""
        state = self._state
        try:
            fcntl.flock(self._handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            pass
        else:
            if state[_TURN] < turn:  # changing a lock is not atomic
                state[_SIZE] = 0  # for the other ranks, if the fetch raises
                state[_TAG] = tag
                state[_TURN] = turn
                state[_SIZE] = fetch(self._area)
        fcntl.flock(self._handle, fcntl.LOCK_SH)
