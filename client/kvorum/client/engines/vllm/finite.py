"""Which layers are checked for NaN and infinity, and the tier route's check on their device.

Only bytes that are known to be numbers written by the model are read. Any bit pattern can be right
in a packed page, in padding, and in the unused columns of a convolution's state.
"""

from __future__ import annotations

import contextlib
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import torch
from vllm.platforms import current_platform

from kvorum.client.engines.shared.floats import FORMATS, FloatFormat
from kvorum.client.engines.vllm.precision import plain_layers
from kvorum.client.engines.vllm.transfer.pinning import record_blocking_event

_PIECE_BYTES: Final = {"cuda": 64 << 20, "cpu": 4 << 20}
"""Copied and reduced at a time. A GPU's cost is per call, and a CPU should stay in its cache."""
_SUMMED: Final = (torch.bfloat16, torch.float32)
"""Types in which a sum, the cheapest reduction, overflows only for values beyond about 1e30."""
_MASKS: Final = {
    torch.float16: (torch.int16, 0x7C00),
    torch.float8_e5m2: (torch.int8, 0x7C),
    torch.float8_e4m3fn: (torch.int8, 0x7F),
}
"""The bits that are all set in exactly the non-finite values."""
_FNUZ_NAN: Final = -0x80
"""The only non-finite value of AMD's FP8. In other types, it is a negative zero."""
_MATRIX_STATE_DIMS: Final = 3


class FiniteCheck:
    """Checks layers that share their page ids. The layers are results of `float_views`."""

    def __init__(self, layers: Iterable[torch.Tensor], pages: int) -> None:
        by_type = defaultdict(list)
        for layer in layers:
            by_type[layer.dtype].append(layer)
        self._layers = by_type  # they own the memory of the stacks
        self._stacks = [
            (dtype, stack) for dtype, same in by_type.items() for stack in _stacks(same, pages)
        ]

    def launch(self, pages: Sequence[int]) -> Verdict:
        """Queue the check on the current stream, without waiting for the device."""
        if not (self._stacks and pages):
            return Verdict(torch.ones(len(pages), dtype=torch.bool, device="cpu"), None)
        device = self._stacks[0][1].device
        host: dict[str, Any] = {"device": "cpu", "pin_memory": device.type == "cuda"}
        with torch.inference_mode():
            index = torch.tensor(pages, **host).to(device, non_blocking=True)
            by_stack = [
                _finite_pages(stack.transpose(0, 1), dtype, index) for dtype, stack in self._stacks
            ]
            flags = torch.empty(len(pages), dtype=torch.bool, **host)
            flags.copy_(torch.stack(by_stack).all(0), non_blocking=True)
        if device.type == "cpu":
            return Verdict(flags, None)
        return Verdict(flags, record_blocking_event(torch.cuda.current_stream(device)))


class Verdict:
    """The result of a check, which a GPU has written once `event` has passed."""

    def __init__(self, flags: torch.Tensor, event: Any) -> None:
        self._flags = flags
        self._event = event

    def first_non_finite(self) -> int | None:
        """Wait for the check, and return the position of the first page that has failed it."""
        if self._event is not None:
            self._event.synchronize()
        flags = self._flags.numpy()
        return None if flags.all() else int(flags.argmin())


def _stacks(tensors: Iterable[torch.Tensor], pages: int) -> list[torch.Tensor]:
    """Return views of [layer, page, ...] as raw words: one, unless the layers differ in shape."""
    distinct = {tensor.data_ptr(): tensor for tensor in tensors}  # layers may share their KV
    runs: list[list[torch.Tensor]] = []
    for tensor in distinct.values():
        layer = _by_page(tensor, pages)
        if runs and _continues(runs[-1], layer):
            runs[-1].append(layer)
        else:
            runs.append([layer])
    return [_stack(run) for run in runs]


def _layer_index(layers: int, device: torch.device) -> torch.Tensor:
    """Return an index of all layers of a stack, to use instead of a slice.

    CUDA's indexed copy has 32-bit offsets on the axes that it slices, so torch would launch a
    kernel for each 2 GiB of the stack. Those on an indexed axis have 64 bits.
    """
    return torch.arange(layers, device=device)


def _by_page(tensor: torch.Tensor, pages: int) -> torch.Tensor:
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


def _finite_pages(by_page: torch.Tensor, dtype: torch.dtype, index: torch.Tensor) -> torch.Tensor:
    count = max(1, min(len(index), _PIECE_BYTES[by_page.device.type] // by_page[0].nbytes))
    scratch = by_page.new_empty((count, *by_page.shape[1:]))
    layers = _layer_index(by_page.shape[1], by_page.device)
    results = []
    for start in range(0, len(index), count):
        some = index[start : start + count]
        copied = scratch[: len(some)]
        torch.ops.aten.index.Tensor_out(by_page, [some[:, None], layers], out=copied)
        results.append(_reduce(copied.flatten(1), dtype))
    reduced = torch.cat(results)
    return reduced.isfinite() if dtype in _SUMMED else reduced


def _reduce(rows: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Return each row's sum, or else whether it is finite. It may overwrite the rows."""
    if dtype in _SUMMED:
        return rows.view(dtype).sum(1)
    if dtype == torch.float8_e4m3fnuz:
        return rows.view(torch.int8).amin(1) != _FNUZ_NAN
    integer, mask = _MASKS[dtype]
    return rows.view(integer).bitwise_and_(mask).amax(1) != mask


def float_views(vllm_config: Any, tensors: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    """Return the part of each layer that can be checked, with the true type of its elements."""
    modules = vllm_config.compilation_config.static_forward_context
    attention, views = plain_layers(vllm_config, tensors), {}
    for name, tensor in tensors.items():
        view = None
        if hasattr(modules[name], "get_state_shape"):
            view = _state_view(modules[name], tensor)
        elif name in attention:
            view = _attention_view(tensor, attention[name])
        if view is not None and view.dtype in (*_SUMMED, *_MASKS, torch.float8_e4m3fnuz):
            views[name] = view
    return views


def _attention_view(tensor: torch.Tensor, kind: FloatFormat) -> torch.Tensor | None:
    if tensor.itemsize > 1:
        return tensor
    native = current_platform.fp8_dtype()  # which some backends write whatever the option says
    if kind == FORMATS["e5m2"]:
        return tensor.view(torch.float8_e5m2) if native == torch.float8_e4m3fn else None
    return tensor.view(native)


def _state_view(layer: Any, tensor: torch.Tensor) -> torch.Tensor | None:
    """Return the recurrent state, which is alone in its page or follows a convolution's."""
    *earlier, (shape, dtype) = zip(layer.get_state_shape(), layer.get_state_dtype(), strict=False)
    is_recurrent = len(earlier) == 1 or (not earlier and len(shape) == _MATRIX_STATE_DIMS)
    start = sum(math.prod(size) * kind.itemsize for size, kind in earlier)
    end = start + math.prod(shape) * dtype.itemsize
    if not is_recurrent or tensor.itemsize > 1 or end != tensor.shape[-1]:
        return None
    return tensor[..., start:end].view(dtype)
