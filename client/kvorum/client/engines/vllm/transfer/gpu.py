"""The pages of an engine that computes on a GPU. No CPU touches their bytes.

A transfer is split into *slices* that fit a device buffer. Each takes two calls: one that queues
the DMA of its blocks, and one that launches the `kernel`. A load alternates between two streams,
each with its own buffer, so that the link is busy while a kernel runs. The kernel could read host
memory itself, but would then keep multiprocessors from the engine for as long as the link needs.

A thread queues a whole transfer, and then waits once, on a blocking event. Every other wait spins a
core: on a default event, on a stream, and inside a copy from memory that is not pinned.
"""

from __future__ import annotations

import contextlib
import copy
import itertools
import threading
from collections import deque
from collections.abc import Iterator
from typing import Any, Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt
import torch
import triton

from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.transfer import crc_tables, kernel
from kvorum.client.engines.vllm.transfer.arenas import CHUNK_BYTES, RegisteredArenas
from kvorum.client.engines.vllm.transfer.layout import PageLayout
from kvorum.client.engines.vllm.transfer.pages import Gathered, Memory, PageTable
from kvorum.client.engines.vllm.transfer.pinning import PinnedAreas, record_blocking_event
from kvorum.client.lowlevel.in_place import ArenaReader, Checksums, Offsets
from kvorum.core.checksum import crc32c
from kvorum.wire.connections.shared_memory import SharedMemory, StagingArea

_SLICE_BYTES: Final = 32 << 20
"""Or one block, if that is larger. vLLM has not set memory aside for the three buffers."""
_HIGH_PRIORITY: Final = -1
"""A slice's kernel then waits for one of the engine's kernels, and not for all that are queued."""
_RESULT_WORDS: Final = 2
_NON_TORCH_BYTES_MIN: Final = 512 << 20
"""What vLLM leaves outside torch's allocator when it fills the GPU."""


class _Plan(NamedTuple):
    """What is equal in all transfers of blocks of one size."""

    launches: list[kernel.Launch]
    checksum_of_zeros: int


class _Lane:
    """A stream, and the device buffer that only its work uses."""

    def __init__(self, device: torch.device) -> None:
        self.stream = torch.cuda.Stream(device, priority=_HIGH_PRIORITY)
        self.buffer = torch.empty(0, dtype=torch.uint8, device=device)
        self.address = 0
        self._size_bytes = 0

    def reserve(self, size_bytes: int) -> None:
        """Enlarge the buffer, if it is smaller."""
        if self._size_bytes < size_bytes:
            with torch.cuda.stream(self.stream):  # torch reuses freed memory in its stream's order
                self.buffer = self.buffer.new_empty(size_bytes)
            self.address, self._size_bytes = self.buffer.data_ptr(), size_bytes


class _Direction:
    """The lanes of loads or of saves. `lock` admits one thread that queues work on them."""

    def __init__(self, device: torch.device, lanes: int, *, is_save: bool) -> None:
        self.is_save = is_save
        self.lock = threading.Lock()
        self.lanes = deque(_Lane(device) for _ in range(lanes))

    def reserve(self, slice_bytes: int) -> None:
        """Enlarge the buffers, if they are smaller."""
        for lane in self.lanes:
            lane.reserve(slice_bytes)

    def take_turns(self, slices: int) -> list[_Lane]:
        """Return the lane of each slice. The next transfer starts with the lane after the last."""
        turns = list(itertools.islice(itertools.cycle(self.lanes), slices))
        self.lanes.rotate(-slices)
        return turns


class GpuPages:
    """See `Pages`. `spare_bytes` is the GPU memory that the registration of arenas may take."""

    def __init__(self, layout: PageLayout, spare_bytes: int) -> None:
        self.layout = layout
        self._device: torch.device = layout.tensors[0].device
        self._loads = _Direction(self._device, 2, is_save=False)
        self._saves = _Direction(self._device, 1, is_save=True)
        self._plans: dict[int, _Plan] = {}
        self._areas = PinnedAreas(self._device)
        self._arenas = RegisteredArenas(self._device, spare_bytes)

    def with_layout(self, layout: PageLayout) -> Self:
        """Return other pages of the device, with the same streams, buffers and registrations."""
        other = copy.copy(self)
        other.layout = layout
        other._plans = {}  # noqa: SLF001  # of this class
        return other

    @property
    def buffer_reason(self) -> str:
        """See `Pages`."""
        return self._arenas.failure

    @property
    def loads_whole_hits(self) -> bool:
        """See `Pages`."""
        return self._arenas.are_complete

    def prepare(self, block_pages: int) -> None:
        """See `Pages`."""
        block_bytes = block_pages * self.layout.page_bytes
        with self._beside_engine():
            self._plan(block_pages)
            for direction in (self._loads, self._saves):
                with direction.lock:
                    direction.reserve(_slice_blocks(block_bytes) * block_bytes)

    def record_event(self) -> Any:
        """See `Pages`."""
        return record_blocking_event(torch.cuda.current_stream(self._device))

    def allocate(self, size_bytes: int) -> Memory:
        """See `Pages`."""
        with self._beside_engine():
            memory: Memory = self._pinned(size_bytes, torch.uint8).numpy()
            return memory

    def can_use(self, area: StagingArea) -> bool:
        """See `Pages`."""
        return self._areas.pin(area)

    def add_arena(self, node: str, shared: SharedMemory) -> None:
        """See `Pages`."""
        self._arenas.add(node, shared)

    def may_read(self, shared: SharedMemory) -> bool:
        """See `Pages`."""
        return self._arenas.may_read(shared)

    def arena_reader(self, table: PageTable, after: Any) -> ArenaReader:
        """See `Pages`."""
        size = table.shape[1] * self.layout.page_bytes

        def read(shared: SharedMemory, offsets: Offsets, expected: Checksums) -> Checksums | None:
            with self._arenas.reading(shared, int(offsets.max()) + size) as registration:
                if registration is None:
                    return None
                try:
                    found = self.load(shared.arena, offsets, table[: len(offsets)], after)
                except torch.OutOfMemoryError:  # which is no fault of the arena, and passes
                    return None
                except RuntimeError as error:
                    registration.fail(f"a copy from the arena has failed: {error}")
                    return None
                for at in np.flatnonzero(found != expected)[:1]:
                    if crc32c(shared.arena[offsets[at] :][:size].data) == expected[at]:
                        registration.fail("the GPU has read other bytes than the arena has")
                return found

        return read

    def load(self, memory: Memory, offsets: Offsets, table: PageTable, after: Any) -> Checksums:
        """See `Pages`."""
        return self._transfer(self._loads, memory.ctypes.data + offsets, table, after)[:, 0]

    def gather(self, table: PageTable, memory: Memory, after: Any) -> Gathered:
        """See `Pages`."""
        offsets = np.arange(len(table)) * table.shape[1] * self.layout.page_bytes
        results = self._transfer(self._saves, memory.ctypes.data + offsets, table, after)
        non_finite = np.flatnonzero(results[:, 1])
        return Gathered(results[:, 0], int(non_finite[0]) if len(non_finite) else None)

    def close(self) -> None:
        """See `Pages`."""
        self._arenas.close()
        self._areas.close()

    def _transfer(
        self, direction: _Direction, addresses: Offsets, table: PageTable, after: Any
    ) -> npt.NDArray[np.uint32]:
        """Move the blocks at host addresses; return the kernel's results for each."""
        with self._beside_engine():
            plan = self._plan(table.shape[1])
            host = self._pinned(table.size + _RESULT_WORDS * len(table), torch.int32)
            words = host.numpy()
            words[: table.size] = table.ravel()
            results = words[table.size :].view(np.uint32).reshape(-1, _RESULT_WORDS)
            results[:] = plan.checksum_of_zeros, 0
            # Its callbacks run after an error too, because work that is queued still uses pages.
            with contextlib.ExitStack() as on_exit, direction.lock:
                first, *others = direction.lanes
                if len(table) <= _slice_blocks(table.shape[1] * self.layout.page_bytes):
                    others = []  # which the transfers of other threads can then use
                with torch.cuda.stream(first.stream):
                    first.stream.wait_event(after)
                    on_device = torch.empty_like(host, device=self._device)
                    try:
                        on_device.copy_(host, non_blocking=True)
                        for lane in others:
                            lane.stream.wait_stream(first.stream)
                        self._queue_slices(direction, plan, addresses, table.shape[1], on_device)
                    finally:
                        torch.cuda.set_stream(first.stream)
                        for lane in others:
                            first.stream.wait_stream(lane.stream)
                        host.copy_(on_device, non_blocking=True)
                        on_exit.callback(record_blocking_event(first.stream).synchronize)
            return np.array(results)

    def _queue_slices(
        self,
        direction: _Direction,
        plan: _Plan,
        addresses: Offsets,
        block_pages: int,
        on_device: torch.Tensor,
    ) -> None:
        block_bytes = block_pages * self.layout.page_bytes
        slice_blocks = min(len(addresses), _slice_blocks(block_bytes))
        firsts = range(0, len(addresses), slice_blocks)
        direction.reserve(slice_blocks * block_bytes)
        lanes = direction.take_turns(len(firsts))
        buffers = np.array([lane.address for lane in lanes])
        copies = _copies(addresses, block_bytes, slice_blocks, buffers)
        for first, lane, (in_host, in_buffer, sizes) in zip(firsts, lanes, copies, strict=True):
            torch.cuda.set_stream(lane.stream)
            if not direction.is_save:
                releases.copy_batch(in_host, in_buffer, sizes)
            for launch in plan.launches:
                grid = min(slice_blocks, len(addresses) - first), launch.layer_count
                kernel.move_pages[grid](
                    lane.buffer,
                    on_device,
                    first,
                    len(addresses) * block_pages,
                    block_pages,
                    self.layout.page_bytes // kernel.WORD_BYTES,
                    *launch.tensors,
                    IS_SAVE=direction.is_save,
                    **launch.constants,
                )
            if direction.is_save:
                releases.copy_batch(in_buffer, in_host, sizes)

    def _plan(self, block_pages: int) -> _Plan:
        if block_pages not in self._plans:
            # These copies wait for their stream, so it must not be the engine's.
            with torch.cuda.stream(self._saves.lanes[0].stream):
                launches = kernel.plan_launches(
                    self.layout, block_pages, lambda array: torch.from_numpy(array).to(self._device)
                )
            zeros = crc_tables.checksum_of_zeros(block_pages * self.layout.page_bytes)
            self._plans.setdefault(block_pages, _Plan(launches, zeros))
        return self._plans[block_pages]

    def _pinned(self, count: int, dtype: torch.dtype) -> torch.Tensor:
        return torch.empty(count, dtype=dtype, device="cpu", pin_memory=self._device.type == "cuda")

    @contextlib.contextmanager
    def _beside_engine(self) -> Iterator[None]:
        with torch.inference_mode(), torch.cuda.device(self._device):  # a new thread is on device 0
            releases.relax_stream_capture()
            yield


@contextlib.contextmanager
def unmonitored_compilation() -> Iterator[None]:
    """Keep vLLM from warning of, or refusing, a kernel that is compiled after its own warm-up."""
    runtime = triton.knobs.runtime
    hook, runtime.jit_post_compile_hook = runtime.jit_post_compile_hook, None
    try:
        yield
    finally:
        runtime.jit_post_compile_hook = hook


def spare_bytes(vllm_config: Any, device: torch.device) -> int:
    """Return the GPU memory that page tables may take: half of what vLLM leaves outside torch."""
    share = vllm_config.cache_config.gpu_memory_utilization or 1.0
    unused_bytes = (1 - share) * torch.cuda.get_device_properties(device).total_memory
    return int(max(unused_bytes, _NON_TORCH_BYTES_MIN)) // 2


def _slice_blocks(block_bytes: int) -> int:
    return max(1, _SLICE_BYTES // block_bytes)


def _copies(
    addresses: Offsets, block_bytes: int, slice_blocks: int, buffers: Offsets
) -> Iterator[tuple[torch.Tensor, ...]]:
    """Yield the host addresses, buffer addresses and sizes of each slice's copies.

    A copy must not span two registrations, which meet at multiples of `CHUNK_BYTES`. Each call into
    torch competes with the engine's thread for the GIL, so this makes none per slice.
    """
    chunks = addresses[:, None] // CHUNK_BYTES + np.arange(block_bytes // CHUNK_BYTES + 3)
    bounds = np.clip(chunks * CHUNK_BYTES - addresses[:, None], 0, block_bytes)
    blocks, pieces = np.nonzero(np.diff(bounds))
    starts = bounds[blocks, pieces]
    slices, positions = np.divmod(blocks, slice_blocks)
    columns = (
        addresses[blocks] + starts,
        buffers[slices] + positions * block_bytes + starts,
        bounds[blocks, pieces + 1] - starts,
    )
    counts = np.bincount(slices).tolist()
    return zip(*[torch.from_numpy(column).split(counts) for column in columns], strict=True)
