"""Copies between vLLM's paged KV tensors and a host buffer or a connection's staging area.

There a block is [layer, page, the page's elements]. On a GPU, a window of blocks takes one DMA
between pinned memory and a device buffer, and one indexed copy over all layers, because each call
into torch competes with the engine's thread for the GIL. A CPU needs only the indexed copy.

Threads wait for a GPU only on blocking events. Every other wait spins a core: on a default event,
on a stream, and inside a copy from memory that is not pinned.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any

import torch

from kvorum.client.buffers.deferred import BufferTooSmallError, DeferredBlocks
from kvorum.client.engines.vllm import releases
from kvorum.client.engines.vllm.pinning import PinnedAreas
from kvorum.core.errors import InvalidArgumentError
from kvorum.wire.connections.shared_memory import StagingArea


class PagedKv:
    """The KV tensors of one worker.

    Attributes:
        stacks: views of [layer, page, ...] as raw words. vLLM spaces layers evenly in one address
            range, so there is one stack unless they differ in shape.
        layer_bytes: the size of each layer's page, by its address and in the order of a block.
        uses_device_buffer: whether indexed copies cannot reach host memory.
        pinned_areas: the staging areas that the device reads or writes.

    Raises:
        InvalidArgumentError: the tensors have an unknown shape or device.
    """

    def __init__(self, tensors: Iterable[torch.Tensor], pages: int) -> None:
        distinct = {tensor.data_ptr(): tensor for tensor in tensors}  # layers may share their KV
        self._runs: list[list[torch.Tensor]] = []  # they own the memory of the stacks
        for tensor in distinct.values():
            layer = _by_page(tensor, pages)
            if self._runs and _continues(self._runs[-1], layer):
                self._runs[-1].append(layer)
            else:
                self._runs.append([layer])
        self.stacks = [_stack(run) for run in self._runs]
        self.layer_bytes = {at: tensor.nbytes // pages for at, tensor in distinct.items()}
        self.device = self.stacks[0].device
        self.page_bytes = sum(stack[:, 0].nbytes for stack in self.stacks)
        self.uses_device_buffer = self.device.type == "cuda"
        self.pinned_areas = PinnedAreas(self.device)
        self._stream = torch.cuda.Stream(self.device) if self.device.type == "cuda" else None
        self._lock = threading.Lock()
        self._device_buffer: torch.Tensor | None = None

    def staging_buffer(self, blocks: int, block_pages: int) -> StagingBuffer:
        """Return a new buffer for one thread."""
        return StagingBuffer(self, blocks, block_pages)

    def close(self) -> None:
        """Unpin the staging areas. No copy may be running."""
        self.pinned_areas.close()

    def record_event(self) -> Any:
        """Return an event that follows the work launched so far on the current stream, on a GPU."""
        if self._stream is None:
            return None
        # ROCm blocks only if that is the event's one flag, and disabled timing is another.
        event = torch.cuda.Event(blocking=True, enable_timing=torch.version.hip is not None)
        return torch.cuda.current_stream(self.device).record_event(event)

    @contextlib.contextmanager
    def side_stream(self, after: Any) -> Iterator[None]:
        """Launch a thread's work beside the engine's, once the event `after` has passed."""
        with contextlib.ExitStack() as stack:
            if self._stream is not None:
                stack.enter_context(torch.cuda.device(self.device))  # a new thread is on device 0
                releases.relax_stream_capture()
                stack.enter_context(torch.cuda.stream(self._stream))
            if after is not None:
                after.synchronize()
            yield

    @contextlib.contextmanager
    def on_device(self, host: torch.Tensor, after: Any) -> Iterator[torch.Tensor]:
        """Yield memory like `host` on the device once the event `after` has passed.

        All threads take turns with one buffer, since vLLM has not set memory aside for it. Leaving
        waits for the copies.
        """
        with torch.inference_mode(), contextlib.ExitStack() as stack:
            if not self.uses_device_buffer:
                yield host
                return
            stack.enter_context(self.side_stream(after))
            stack.enter_context(self._lock)
            if self._stream is not None:
                stack.callback(lambda: self.record_event().synchronize())
            if self._device_buffer is None or len(self._device_buffer) < len(host):
                self._device_buffer = torch.empty_like(host, device=self.device)
            yield self._device_buffer[: len(host)]


def layer_index(layers: int, device: torch.device) -> torch.Tensor:
    """Return an index of all layers of a stack, to use instead of a slice.

    CUDA's indexed copy has 32-bit offsets on the axes that it slices, so torch would launch a
    kernel for each 2 GiB of the stack. Those on an indexed axis have 64 bits.
    """
    return torch.arange(layers, device=device)


def _by_page(tensor: torch.Tensor, pages: int) -> torch.Tensor:
    if tensor.device.type not in ("cpu", "cuda") or tensor.shape[0] % pages:
        raise InvalidArgumentError(
            f"Kvorum does not support KV tensors of shape {list(tensor.shape)} on {tensor.device}",
            field="kv_caches",
            limit=f"a multiple of {pages} blocks on the first axis, on a CPU or CUDA device",
        )
    # A backend may split a page into several kernel blocks.
    by_page = tensor.unflatten(0, (pages, -1))
    # Indexed copies cost per element, not per byte. They do no arithmetic, so any bits survive.
    for dtype in (torch.complex128, torch.int64):
        with contextlib.suppress(RuntimeError):  # the rows are not aligned
            return by_page.view(dtype)
    return by_page.view(torch.uint8)


def _continues(run: Sequence[torch.Tensor], layer: torch.Tensor) -> bool:
    """Return whether `layer` is like the layers of `run`, and follows them at their spacing."""
    last, following = (
        (view.device, view.dtype, view.shape, view.stride()) for view in (run[-1], layer)
    )
    step_bytes = layer.data_ptr() - run[-1].data_ptr()
    if last != following or step_bytes <= 0 or step_bytes % layer.itemsize:
        return False
    return len(run) == 1 or step_bytes == run[1].data_ptr() - run[0].data_ptr()


def _stack(run: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return one view of evenly spaced layers, which does not keep their memory alive.

    In vLLM's extensible cache each layer has its own storage, and the addresses between layers are
    not mapped. The view's storage spans those gaps, but none of its elements is in one. So it may
    be indexed, but the storage must never be copied, saved or shared.
    """
    first, last = run[0], run[-1]
    if len(run) == 1:
        return first[None]
    end = last.untyped_storage().data_ptr() + last.untyped_storage().nbytes()
    # torch's CUDA graphs use this too. Its public equivalents differ by device and vendor.
    storage = torch._C._construct_storage_from_data_pointer(  # noqa: SLF001
        first.data_ptr(), first.device, end - first.data_ptr()
    )
    step = (run[1].data_ptr() - first.data_ptr()) // first.itemsize
    return first.new_empty(0).set_(storage, 0, (len(run), *first.shape), (step, *first.stride()))


class StagingBuffer:
    """Host memory for `blocks` blocks of `block_pages` pages. One thread uses it at a time.

    It is allocated on first use, so a thread that only saves to staging areas has none.
    """

    def __init__(self, kv: PagedKv, blocks: int, block_pages: int) -> None:
        self._kv = kv
        self._block_pages = block_pages
        self._shape = (blocks, block_pages * kv.page_bytes)
        self._pages = self._allocate((blocks * block_pages,), torch.int64)
        self._page_numbers = self._pages.numpy()
        self._stack_bytes = [block_pages * stack[:, 0].nbytes for stack in kv.stacks]

    @cached_property
    def memory(self) -> memoryview:
        """All of it."""
        return memoryview(self._host.numpy().reshape(-1))

    @cached_property
    def blocks(self) -> list[memoryview]:
        """A view of each block."""
        return [row.data for row in self._host.numpy()]

    @cached_property
    def _host(self) -> torch.Tensor:
        return self._allocate(self._shape, torch.uint8)

    def allocate(self) -> None:
        """Allocate the memory now, and fault its pages in."""
        self._host.numpy().fill(0)

    def defer(self, pages: Sequence[int], after: Any) -> DeferredBlocks:
        """Return the pages of whole blocks for a store, which copies them once it has a target."""
        size = self._block_pages

        def gather_to_stage(positions: Sequence[int], stage: StagingArea, offset: int) -> None:
            selected = [page for at in positions for page in pages[at * size : (at + 1) * size]]
            self.gather_to_stage(selected, stage, offset, after)

        gather = partial(self.gather, pages, after)
        return DeferredBlocks(len(pages) // size, self._shape[1], gather, gather_to_stage)

    def gather(self, pages: Sequence[int], after: Any) -> list[memoryview]:
        """Copy the pages of whole blocks into the buffer, once the event `after` has passed.

        Raises:
            BufferTooSmallError: they do not fit.
        """
        if len(pages) > len(self._page_numbers):
            raise BufferTooSmallError
        blocks = len(pages) // self._block_pages
        self._gather(pages, self._host[:blocks], after)
        return self.blocks[:blocks]

    def gather_to_stage(
        self, pages: Sequence[int], stage: StagingArea, offset: int, after: Any
    ) -> None:
        """Like `gather`, but to an offset of a staging area, and for any number of blocks."""
        is_direct = self._is_reachable(stage)
        step = len(self._page_numbers)  # which also limits the device's buffer
        for start in range(0, len(pages), step):
            some = pages[start : start + step]
            begin = offset + start * self._kv.page_bytes
            target = stage.array[begin : begin + len(some) * self._kv.page_bytes]
            if is_direct:
                self._gather(some, torch.from_numpy(target.reshape(-1, self._shape[1])), after)
            else:
                self.gather(some, after)
                target[:] = self.memory[: len(target)]

    def scatter(
        self, pages: Sequence[int], skipped: int, after: Any, area: StagingArea | None = None
    ) -> None:
        """Copy from an area or else the buffer into `pages`, without its first `skipped` pages."""
        size = self._block_pages
        host = self._source(-(-(skipped + len(pages)) // size), area)
        # A partial first block, the whole blocks, and a partial last block.
        head = min(-skipped % size, len(pages))
        tail = len(pages) - (len(pages) - head) % size
        with self._kv.on_device(host, after) as window:
            index = self._index(pages)
            if window is not host:
                window.copy_(host, non_blocking=True)
            for stack, layers, staged in self._stacks(window):
                for begin, end in ((0, head), (head, tail), (tail, len(pages))):
                    if width := min(end - begin, size):
                        block, page = divmod(skipped + begin, size)
                        rows = index[begin:end].view(-1, width)
                        source = staged[:, block : block + len(rows), page : page + width]
                        stack[layers, rows] = source

    def _source(self, blocks: int, area: StagingArea | None) -> torch.Tensor:
        """Return the leading blocks of an area or the buffer, in memory that the device reads."""
        if area is not None:
            shared = area.array[: blocks * self._shape[1]]
            if self._is_reachable(area):
                return torch.from_numpy(shared.reshape(blocks, -1))
            self.memory[: len(shared)] = shared.data
        return self._host[:blocks]

    def _is_reachable(self, area: StagingArea) -> bool:
        """Pin an area if the device needs that. A DMA with memory that is not pinned would spin."""
        return not self._kv.uses_device_buffer or self._kv.pinned_areas.pin(area)

    def _allocate(self, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
        is_cuda = self._kv.device.type == "cuda"
        with torch.cuda.device(self._kv.device) if is_cuda else contextlib.nullcontext():
            if is_cuda:
                releases.relax_stream_capture()
            return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=is_cuda)

    def _gather(self, pages: Sequence[int], host: torch.Tensor, after: Any) -> None:
        with self._kv.on_device(host, after) as window:
            index = self._index(pages).view(len(host), -1)
            for stack, layers, staged in self._stacks(window):
                torch.ops.aten.index.Tensor_out(stack, [layers, index], out=staged)
            if window is not host:
                host.copy_(window, non_blocking=True)

    def _index(self, pages: Sequence[int]) -> torch.Tensor:
        """Return `pages` on the device; `torch.tensor` would wait for the stream."""
        self._page_numbers[: len(pages)] = pages
        return self._pages[: len(pages)].to(self._kv.device, non_blocking=True)

    def _stacks(self, window: torch.Tensor) -> Iterator[tuple[torch.Tensor, ...]]:
        """Yield each stack, its layers' index and its part of a window: [layer, block, page]."""
        pieces = window.split_with_sizes(self._stack_bytes, dim=1)
        for stack, piece in zip(self._kv.stacks, pieces, strict=True):
            shape = (-1, stack.shape[0], self._block_pages, *stack.shape[2:])
            layers = layer_index(len(stack), stack.device).view(-1, 1, 1)
            yield stack, layers, piece.view(stack.dtype).view(shape).transpose(0, 1)
