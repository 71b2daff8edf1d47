"""Finds the pages that have a NaN or an infinity, on the device that holds them.

Only bytes that are known to be numbers written by the model are read. Any bit pattern can be right
in a packed page, in padding, and in the unused columns of a convolution's state.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import torch
from vllm.platforms import current_platform

from kvorum.client.engines.shared.floats import FORMATS, FloatFormat
from kvorum.client.engines.vllm.pages import PagedKv, layer_index
from kvorum.client.engines.vllm.precision import plain_layers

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
        self._kvs = {dtype: PagedKv(same, pages) for dtype, same in by_type.items()}

    @property
    def has_layers(self) -> bool:
        """False if no layer has a format that can be checked."""
        return bool(self._kvs)

    def launch(self, pages: Sequence[int]) -> Verdict:
        """Queue the check on the current stream, without waiting for the device."""
        if not (self._kvs and pages):
            return Verdict(torch.ones(len(pages), dtype=torch.bool, device="cpu"), None)
        first = next(iter(self._kvs.values()))
        host: dict[str, Any] = {"device": "cpu", "pin_memory": first.device.type == "cuda"}
        with torch.inference_mode():
            index = torch.tensor(pages, **host).to(first.device, non_blocking=True)
            by_stack = [
                _finite_pages(stack.transpose(0, 1), dtype, index)
                for dtype, kv in self._kvs.items()
                for stack in kv.stacks
            ]
            flags = torch.empty(len(pages), dtype=torch.bool, **host)
            flags.copy_(torch.stack(by_stack).all(0), non_blocking=True)
        return Verdict(flags, first.record_event())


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


def _finite_pages(by_page: torch.Tensor, dtype: torch.dtype, index: torch.Tensor) -> torch.Tensor:
    count = max(1, min(len(index), _PIECE_BYTES[by_page.device.type] // by_page[0].nbytes))
    scratch = by_page.new_empty((count, *by_page.shape[1:]))
    layers = layer_index(by_page.shape[1], by_page.device)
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
