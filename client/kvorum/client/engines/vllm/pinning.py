"""Pins the staging areas of a client's connections, so that a GPU writes to them by DMA."""

from __future__ import annotations

import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Final

import torch
from vllm.logger import init_logger

from kvorum.client.buffers.shm import StagingArea

_LOG: Final = init_logger("vllm.kvorum")

_PORTABLE: Final = 1
"""`cudaHostRegisterPortable`: the memory is pinned for every device."""


@dataclass(frozen=True, slots=True, eq=False)
class _Area:
    """`memory` keeps the area mapped: a new mapping at a pinned address would not get the DMA."""

    owner: weakref.ref[StagingArea]
    memory: torch.Tensor
    is_pinned: bool


class PinnedAreas:
    """The staging areas that one device has used. Thread-safe.

    The area of a closed connection is released when the next one is pinned.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._lock = threading.Lock()
        self._areas: list[_Area] = []
        self._has_warned = False

    def pin(self, stage: StagingArea) -> bool:
        """Pin an area on its first use; return whether it is pinned."""
        with self._lock:
            for area in self._areas:
                if area.owner() is stage:
                    return area.is_pinned
            self._release([area for area in self._areas if area.owner() is None])
            memory = torch.from_numpy(stage.array)
            error = self._call("cudaHostRegister", memory.data_ptr(), memory.nbytes, _PORTABLE)
            self._areas.append(_Area(weakref.ref(stage), memory, is_pinned=not error))
            if error and not self._has_warned:
                self._has_warned = True
                _LOG.warning("Kvorum cannot pin a staging area, saving with a copy: %s", error)
            return not error

    def close(self) -> None:
        """Release all areas. No copy may be running."""
        with self._lock:
            self._release(self._areas.copy())

    def _release(self, areas: list[_Area]) -> None:
        for area in areas:
            if area.is_pinned and self._call("cudaHostUnregister", area.memory.data_ptr()):
                continue  # it failed, so the memory must stay mapped
            self._areas.remove(area)

    def _call(self, function: str, *arguments: int) -> str:
        """Call the CUDA runtime; return its error, or nothing if it succeeded.

        A failure stays in its thread as CUDA's last error, which torch raises at that thread's next
        kernel and has no function to clear. So each call gets a thread of its own.
        """

        def call() -> int:
            runtime: Any = torch.cuda.cudart()
            with torch.cuda.device(self._device):
                return int(getattr(runtime, function)(*arguments))

        try:
            with ThreadPoolExecutor(1, "kvorum-pin") as thread:
                code = thread.submit(call).result()
        except RuntimeError as error:  # also if no thread can start, as at the process's exit
            return repr(error)
        return f"CUDA error {code}" if code else ""
