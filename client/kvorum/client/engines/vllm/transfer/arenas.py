"""Registers the arenas of local nodes with a GPU, so that it can read hits in place.

Registering takes about 0.1 s per GB, and meanwhile the process's other calls into CUDA wait. So a
thread registers small chunks in ascending order, and pauses after each. Hits beyond them go through
a buffer until it is done.

A registration keeps the memory even after it is unmapped, and a dead node's successor needs that
memory. So `SharedMemory.detach` ends the registration first.
"""

from __future__ import annotations

import contextlib
import logging
import mmap
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import torch

from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.transfer import pinning
from kvorum.system.memory import huge_pages
from kvorum.wire.connections.shared_memory import SharedMemory

_LOG: Final = logging.getLogger("vllm.kvorum")

CHUNK_BYTES: Final = 64 << 20
"""Registrations meet at the addresses that are multiples of this."""
_PAUSE_FACTOR: Final = 2.0
"""A pause takes this many times as long as the call before it."""
_BYTES_PER_GPU_BYTE: Final = 512
"""The GPU's page tables have up to 8 bytes for 4 KiB. A driver may need far less."""
_GRANULE_BYTES: Final = 2 << 20
"""The driver allocates GPU memory in such pieces, so more was not for one chunk's page tables."""


class Registration:
    """The registered start of one arena. `_changed` guards `_readers` and `_readable_end`.

    `has_room` says whether the GPU may take more memory for page tables than so many bytes.

    Attributes:
        size_bytes: how much of the mapping is registered.
        failure: why some or all of the arena cannot be read in place; empty if it can, or will.
    """

    def __init__(
        self, device: torch.device, node: str, shared: SharedMemory, has_room: Callable[[int], bool]
    ) -> None:
        self.failure = ""
        self._device = device
        self.node = node
        self._shared = shared  # which keeps the registered addresses mapped
        self._base = shared.arena.ctypes.data
        self._start = self._base - self._base % mmap.PAGESIZE
        self._end = self._base + shared.capacity + -(self._base + shared.capacity) % mmap.PAGESIZE
        self.size_bytes = 0
        self._measured_bytes = 0
        self._has_room = has_room
        self._chunks: list[int] = []
        self._changed = threading.Condition()
        self._readers = 0
        self._readable_end = 0
        self._is_stopped = threading.Event()
        self._release_lock = threading.Lock()
        self._refusal = ""
        """The error with which the driver has refused read-only memory."""
        self._thread = threading.Thread(target=self._register, name="kvorum-register", daemon=True)
        self._thread.start()

    @property
    def is_complete(self) -> bool:
        """Whether the GPU can read the whole arena."""
        return self._readable_end == self._end

    @property
    def table_bytes(self) -> int:
        """The GPU memory that it has taken. Other allocations can only inflate the measurement."""
        return min(self._measured_bytes, self.size_bytes // _BYTES_PER_GPU_BYTE)

    @contextlib.contextmanager
    def reading(self, end_offset: int) -> Iterator[bool]:
        """Yield whether the arena is registered up to an offset. It stays so until the exit."""
        with self._changed:
            is_readable = self._base + end_offset <= self._readable_end
            self._readers += 1
        try:
            yield is_readable
        finally:
            with self._changed:
                self._readers -= 1
                self._changed.notify_all()

    def fail(self, reason: str) -> None:
        """Read none of the arena in place from now on."""
        self._stop()
        self._report(reason)

    def release(self) -> None:
        """Wait for the readers, and unregister everything."""
        self._stop()
        self._thread.join()
        with self._changed:
            self._changed.wait_for(lambda: not self._readers)
        with self._release_lock:
            started_s = time.monotonic()
            if not self._chunks:
                return
            while self._chunks:
                if error := pinning.unregister(self._device, self._chunks.pop()):
                    _LOG.warning("Kvorum cannot unregister the arena of %s: %s", self.node, error)
                    return
            seconds = time.monotonic() - started_s
            _LOG.info("Kvorum unregistered an arena: node=%s seconds=%.1f", self.node, seconds)

    def _stop(self) -> None:
        with self._changed:
            self._is_stopped.set()
            self._readable_end = 0

    def _report(self, reason: str) -> None:
        if not self.failure:
            self.failure = f"{reason} (node {self.node})"
            _LOG.warning("Kvorum loads hits through a buffer: %s", self.failure)

    def _register(self) -> None:
        address, started_s, pause_s = self._start, time.monotonic(), 0.0
        while address < self._end:
            if self._is_stopped.wait(pause_s):
                return
            size = min(self._end - address, CHUNK_BYTES - address % CHUNK_BYTES)
            if not self._has_room(self.table_bytes):
                self._report(
                    f"the GPU has memory for the page tables of only {self.size_bytes} bytes of "
                    "the arena; lower --gpu-memory-utilization"
                )
                return
            called_s, free_bytes = time.monotonic(), _free_bytes(self._device)
            if error := self._register_chunk(address, size):
                self._report(f"{error}, after {self.size_bytes} bytes of the arena")
                return
            pause_s = _PAUSE_FACTOR * (time.monotonic() - called_s)
            self._chunks.append(address)
            self._measured_bytes += min(
                max(free_bytes - _free_bytes(self._device), 0), _GRANULE_BYTES
            )
            self.size_bytes += size
            address += size
            with self._changed:
                if not self._is_stopped.is_set():
                    self._readable_end = address
        message = "Kvorum loads hits in place: node=%s registered_bytes=%d seconds=%.1f"
        _LOG.info(message, self.node, self.size_bytes, time.monotonic() - started_s)

    def _register_chunk(self, address: int, size: int) -> str:
        """Return why a chunk cannot be registered, or nothing if it now is."""
        if not self._refusal:
            self._refusal = pinning.register(self._device, address, size, read_only=True)
            if not self._refusal:
                return ""
        refusal = f"the driver cannot register read-only memory ({self._refusal})"
        if torch.version.hip is not None:  # it pins no pages, and would need the access for good
            return refusal
        try:
            # Only the driver needs the access, so a stray write in this process still faults.
            with huge_pages.write_access(address, size):
                error = pinning.register(self._device, address, size)
        except OSError:
            return f"{refusal}, and the node's arena is sealed"
        return error and f"the driver cannot register memory ({error})"


class RegisteredArenas:
    """The registrations of one device. Thread-safe.

    `spare_bytes` is the GPU memory that their page tables may take.
    """

    def __init__(self, device: torch.device, spare_bytes: int) -> None:
        self._device = device
        self._spare_bytes = spare_bytes
        self._lock = threading.Lock()
        self._registrations: dict[SharedMemory, Registration] = {}
        self._is_closed = False

    @property
    def failure(self) -> str:
        """The first `Registration.failure`, if there is one."""
        return next((one.failure for one in self._all() if one.failure), "")

    @property
    def are_complete(self) -> bool:
        """Whether there are arenas, and the GPU can read all of each."""
        registrations = self._all()
        return bool(registrations) and all(one.is_complete for one in registrations)

    def add(self, node: str, shared: SharedMemory) -> None:
        """Start registering an arena, unless that has happened."""
        with self._lock:
            if self._is_closed or shared in self._registrations:
                return
            if shared.before_detach(partial(self._release, shared)):
                has_room = partial(self._has_room, node)
                self._registrations[shared] = Registration(self._device, node, shared, has_room)

    def may_read(self, shared: SharedMemory) -> bool:
        """Return whether any of an arena is registered."""
        with self.reading(shared, 0) as registration:
            return registration is not None

    @contextlib.contextmanager
    def reading(self, shared: SharedMemory, end_offset: int) -> Iterator[Registration | None]:
        """Yield an arena's registration if it reaches an offset; see `Registration.reading`."""
        if (registration := self._registrations.get(shared)) is None:
            yield None
            return
        with registration.reading(end_offset) as is_readable:
            yield registration if is_readable else None

    def close(self) -> None:
        """Unregister all arenas."""
        with self._lock:
            self._is_closed = True
            arenas = list(self._registrations)
        for shared in arenas:
            self._release(shared)

    def _has_room(self, node: str, table_bytes: int) -> bool:
        # An earlier mapping of the same node is about to be released.
        others = [one.table_bytes for one in self._all() if one.node != node]
        return table_bytes + sum(others) < self._spare_bytes

    def _all(self) -> list[Registration]:
        with self._lock:
            return list(self._registrations.values())

    def _release(self, shared: SharedMemory) -> None:
        with self._lock:
            registration = self._registrations.get(shared)
        if registration is not None:
            registration.release()
            with self._lock:
                self._registrations.pop(shared, None)


def _free_bytes(device: torch.device) -> int:
    with torch.cuda.device(device):
        releases.relax_stream_capture()
        return int(torch.cuda.mem_get_info(device)[0])
