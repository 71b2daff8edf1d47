"""Which bytes of each layer are checked for NaN and infinity.

Only bytes that are known to be numbers written by the model are read. Any bit pattern can be right
in a packed page, in padding, and in the unused columns of a convolution's state.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

import torch
from vllm.platforms import current_platform

from kvorum.client.engines.shared.floats import FORMATS, FloatFormat
from kvorum.client.engines.vllm.model.precision import plain_layers

_CHECKED_TYPES: Final = (
    torch.bfloat16,
    torch.float16,
    torch.float32,
    torch.float8_e4m3fn,
    torch.float8_e4m3fnuz,
    torch.float8_e5m2,
)
_MATRIX_STATE_DIMS: Final = 3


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
        if view is not None and view.dtype in _CHECKED_TYPES:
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
