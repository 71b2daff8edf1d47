"""Pins host memory, such as staging areas and shared windows, so that a GPU reaches them by DMA."""

from __future__ import annotations

import contextlib
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import torch

from kvorum.client.engines.vllm.engine import releases
from kvorum.wire.connections.shared_memory import StagingArea

_LOG: Final = logging.getLogger("vllm.kvorum")

_PORTABLE: Final = 1
"""`cudaHostRegisterPortable`: the memory is pinned for every device."""
_READ_ONLY: Final = 8
"""`cudaHostRegisterReadOnly`, which many drivers refuse."""


@dataclass(frozen=True, slots=True, eq=False)
class _Area:
    """`memory` keeps the area mapped: a new mapping at a pinned address would not get the DMA."""

    memory: torch.Tensor
    is_pinned: bool


class PinnedAreas:
    """The staging areas that one device has used, until they are closed. Thread-safe."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._lock = threading.Lock()
        self._areas: dict[StagingArea, _Area] = {}
        self._has_warned = False

    def pin(self, stage: StagingArea) -> bool:
        """Pin an area on its first use; return whether it is pinned."""
        with self._lock:
            if stage in self._areas:
                return self._areas[stage].is_pinned
            memory = torch.from_numpy(stage.array)
            error = register(self._device, memory.data_ptr(), memory.nbytes)
            self._areas[stage] = _Area(memory, is_pinned=not error)
            stage.on_close.append(partial(self._release_soon, stage))
            if error and not self._has_warned:
                self._has_warned = True
                _LOG.warning("Kvorum cannot pin shared memory, using a copy: %s", error)
            return not error

    def close(self) -> None:
        """Release all areas. No copy may be running."""
        for stage in self._areas.copy():
            self._release(stage)

    def _release_soon(self, stage: StagingArea) -> None:
        """Use another thread, because unpinning waits for the GPU."""
        with contextlib.suppress(RuntimeError):  # no thread can start, so it is left to `close`
            threading.Thread(target=self._release, args=(stage,), name="kvorum-unpin").start()

    def _release(self, stage: StagingArea) -> None:
        with self._lock:
            area = self._areas.get(stage)
            if area is None:
                return
            if area.is_pinned and unregister(self._device, area.memory.data_ptr()):
                return  # it failed, so the memory must stay mapped
            del self._areas[stage]


def record_blocking_event(stream: Any) -> Any:
    """Return an event that follows a stream's work, and on which a thread can sleep."""
    # ROCm blocks only if that is the event's one flag, and disabled timing is another.
    event = torch.cuda.Event(blocking=True, enable_timing=torch.version.hip is not None)
    return stream.record_event(event)


def register(device: torch.device, address: int, size: int, *, read_only: bool = False) -> str:
    """Pin host memory; return CUDA's error, or nothing if it succeeded."""
    flags = _PORTABLE | _READ_ONLY if read_only else _PORTABLE
    return _call(device, "cudaHostRegister", address, size, flags)


def unregister(device: torch.device, address: int) -> str:
    """Undo the `register` of an address; return CUDA's error, or nothing if it succeeded."""
    return _call(device, "cudaHostUnregister", address)


def _call(device: torch.device, function: str, *arguments: int) -> str:
    """Call the CUDA runtime.

    A failure stays in its thread as CUDA's last error, which torch raises at that thread's next
    kernel and has no function to clear. So each call gets a thread of its own.
    """

    def call() -> int:
        runtime: Any = torch.cuda.cudart()
        with torch.cuda.device(device):
            releases.relax_stream_capture()
            return int(getattr(runtime, function)(*arguments))

    try:
        with ThreadPoolExecutor(1, "kvorum-pin") as thread:
            code = thread.submit(call).result()
    except RuntimeError as error:  # also if no thread can start, as at the process's exit
        return repr(error)
    return f"CUDA error {code}" if code else ""
