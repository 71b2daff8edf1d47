"""Inspects a model's KV cache, fills it and copies blocks out of it, without any conversion."""

from __future__ import annotations

import inspect
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, Self, TypeAlias

import torch
from transformers.cache_utils import DynamicCache, DynamicLayer, DynamicSlidingWindowLayer

from kvorum.client.engines.transformers import rope
from kvorum.core.errors import FingerprintError, InvalidArgumentError
from kvorum.core.fingerprint import DTYPE_BYTES, Fingerprint

Model: TypeAlias = Any
"""A transformers causal language model; the library has no usable type stubs."""

LayerKv: TypeAlias = "tuple[torch.Tensor, torch.Tensor]"
"""Keys and values of one layer, each [1, kv_heads, tokens, head_size]."""

DTYPES: Final[dict[str, torch.dtype]] = {
    "float32": torch.float32,
    "float16": torch.float16,
    "bfloat16": torch.bfloat16,
}
"""The element types that a cache may have, by their names in a fingerprint."""

_PROBE_TOKENS: Final = 2
_PINNED_BYTES_MAX: Final = 128 << 20
"""The largest pinned buffer, which holds one window of a store. torch rounds a pinned buffer up to
a power of two and never frees it, so its unused sizes add up to less than twice this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheShape:
    """The shape of a model's KV cache.

    Attributes:
        kv_dtype: element type, a key of `DTYPES`.
        tokens_max: longest prompt for which a token's KV depends only on earlier tokens; None if
            unlimited. Some rotary embeddings change for longer prompts.
        devices: the device of each layer's KV.
        window: the smallest sliding window, which also bounds `tokens_max`; None without one.
    """

    layers: int
    kv_heads: int
    head_size: int
    kv_dtype: str
    tokens_max: int | None
    devices: tuple[torch.device, ...]
    window: int | None = None

    @classmethod
    def probe(cls, model: Model) -> Self:
        """Run two tokens through `model` and inspect its cache; configurations are unreliable.

        Raises:
            InvalidArgumentError: the cache is not one pair of equal-shaped tensors per layer and
                token, as with linear attention, latent attention or heads split over devices.
        """
        keys, values = zip(*_probe_layers(model), strict=True)
        shapes = {tuple(tensor.shape) for tensor in (*keys, *values)}
        dtypes = {tensor.dtype for tensor in (*keys, *values)}
        if len(shapes) != 1 or len(dtypes) != 1:
            raise _unsupported(
                f"its layers differ: shapes {sorted(shapes)}, types {sorted(map(str, dtypes))}",
                "one shape and one type for the keys and values of all layers",
            )
        _, kv_heads, tokens, head_size = shapes.pop()
        if tokens != _PROBE_TOKENS:
            raise _unsupported(f"it kept {tokens} of {_PROBE_TOKENS} tokens", "every token")
        config = text_config(model)
        whole = getattr(config, "num_key_value_heads", None) or config.num_attention_heads
        multi_query = kv_heads == 1 and getattr(config, "multi_query", False)
        if kv_heads < (getattr(config, "num_kv_heads", None) or whole) and not multi_query:
            raise _unsupported(
                f"it holds {kv_heads} of {whole} KV heads", "all KV heads in one process"
            )
        layers = new_cache(model).layers
        window = min((layer.sliding_window for layer in layers if layer.is_sliding), default=None)
        return cls(
            layers=len(keys),
            kv_heads=kv_heads,
            head_size=head_size,
            kv_dtype=_dtype_name(dtypes.pop()),
            tokens_max=min(filter(None, (rope.tokens_max(config), window)), default=None),
            window=window,
            devices=tuple(tensor.device for tensor in keys),
        )

    @property
    def token_bytes(self) -> int:
        """Bytes of KV per token."""
        return self.layers * 2 * self.kv_heads * self.head_size * DTYPE_BYTES[self.kv_dtype]

    def check(self, fingerprint: Fingerprint) -> None:
        """Raise `FingerprintError`, naming the field, unless `fingerprint` has this shape."""
        wanted = {
            "layout": "LKHTD",
            "kv_dtype": self.kv_dtype,
            "layers": self.layers,
            "kv_heads": self.kv_heads,
            "head_size": self.head_size,
            "tp_size": 1,
            "pp_size": 1,
            "cp_size": 1,
        }
        for name, value in wanted.items():
            actual = getattr(fingerprint, name)
            if actual != value:
                raise FingerprintError(
                    f"{name} is {actual!r}, but the model's cache has {value!r}",
                    field=f"fingerprint.{name}",
                    limit=str(value),
                )

    def buffer(self, tokens: int) -> torch.Tensor:
        """Return uninitialized host memory [layers, 2, kv_heads, tokens, head_size].

        It is pinned if layers live on a GPU and it is small. The driver copies a larger one through
        its own pinned memory.
        """
        shape = (self.layers, 2, self.kv_heads, tokens, self.head_size)
        is_on_gpu = any(device.type == "cuda" for device in self.devices)
        pinned = is_on_gpu and tokens * self.token_bytes <= _PINNED_BYTES_MAX
        return torch.empty(shape, dtype=DTYPES[self.kv_dtype], pin_memory=pinned)


class _WindowLayer(DynamicSlidingWindowLayer):  # type: ignore[misc]  # untyped base
    """A sliding-window layer that also keeps the KV of its first window, to be stored."""

    _layer_type = None  # do not replace the base class in the registry of transformers
    first_window: LayerKv | None = None

    def update(self, *args: object, **kwargs: object) -> LayerKv:
        kv: LayerKv = super().update(*args, **kwargs)
        if self.cumulative_length <= self.sliding_window:
            self.first_window = kv
        return kv


class ObservedCache(DynamicCache):  # type: ignore[misc]  # untyped base
    """A cache that calls `on_update` with the index of each layer that adds KV to it."""

    on_update: Callable[[int], None] | None = None

    def update(
        self,
        key_states: torch.Tensor,
        value_states: torch.Tensor,
        layer_idx: int,
        *args: object,
        **kwargs: object,
    ) -> LayerKv:
        """Internal: add KV to a layer, and return all of the layer's KV."""
        # In compiled code, the callback would break the graph.
        if not torch.compiler.is_dynamo_compiling() and self.on_update is not None:
            self.on_update(layer_idx)
        kv: LayerKv = super().update(key_states, value_states, layer_idx, *args, **kwargs)
        return kv


def new_cache(model: Model) -> ObservedCache:
    """Return an empty cache of the kinds of layers that the model's configuration names."""
    cache = ObservedCache(config=base_model(model).config)
    cache.layers = [
        _WindowLayer(layer.sliding_window) if type(layer) is DynamicSlidingWindowLayer else layer
        for layer in cache.layers
    ]
    return cache


def fill(cache: DynamicCache, kv: torch.Tensor, devices: Sequence[torch.device]) -> None:
    """Load `kv`, [layers, 2, kv_heads, tokens, head_size] in host memory, into an empty cache.

    CPU layers get views of it, which the first forward pass copies.
    """
    for layer, pair, device in zip(cache.layers, kv, devices, strict=True):
        keys, values = pair.to(device, non_blocking=True)
        _start(layer, keys[None], values[None])


def layers_of(cache: DynamicCache) -> list[LayerKv]:
    """Return each layer's keys and values. They are stable: layers never write in place."""
    return [
        getattr(layer, "first_window", None) or (layer.keys, layer.values) for layer in cache.layers
    ]


def copy_out(layers: Sequence[LayerKv], shape: CacheShape, start: int, stop: int) -> torch.Tensor:
    """Copy tokens `start` to `stop` to host memory: [layers, 2, kv_heads, tokens, head_size]."""
    out = shape.buffer(stop - start)
    for target, (keys, values) in zip(out, layers, strict=True):
        target[0].copy_(keys[0, :, start:stop])
        target[1].copy_(values[0, :, start:stop])
    return out


def finite_tokens(layers: Sequence[LayerKv], tokens: int) -> int:
    """Return how many of the first `tokens` precede every NaN and infinity.

    It computes on the layers' devices without a copy of the KV, and waits for them.
    """
    by_device = defaultdict(list)
    for tensor in itertools.chain.from_iterable(layers):
        by_device[tensor.device].append(tensor.detach())
    for tensors in by_device.values():
        bounds = [bound for tensor in tensors for bound in (tensor.amin(), tensor.amax())]
        if torch.stack(bounds).isfinite().all():
            continue
        for tensor in tensors:
            is_finite = tensor.amin((0, 1, 3)).isfinite() & tensor.amax((0, 1, 3)).isfinite()
            tokens = int(is_finite[:tokens].cumprod(0).sum())
    return tokens


def nbytes(layers: Sequence[LayerKv]) -> int:
    """Return the bytes of memory that these tensors retain."""
    return sum(int(keys.nbytes) + int(values.nbytes) for keys, values in layers)


def cache_argument(model: Model) -> str:
    """Return the name of the model's cache parameter, which depends on the transformers release."""
    parameters = inspect.signature(base_model(model).forward).parameters
    for name in ("cache", "past_key_values"):
        if name in parameters:
            return name
    raise _unsupported("it takes no cache", "a causal language model of transformers")


def _probe_layers(model: Model) -> Iterator[LayerKv]:
    config = base_model(model).config
    if getattr(config, "is_encoder_decoder", False):
        raise _unsupported("it is an encoder-decoder model", "a decoder-only model")
    cache = new_cache(model)
    _check_layers(cache)
    ids = torch.zeros((1, _PROBE_TOKENS), dtype=torch.long, device=model.device)
    with torch.inference_mode():
        model(
            input_ids=ids,
            attention_mask=torch.ones_like(ids),
            use_cache=True,
            **{cache_argument(model): cache},
        )
    _check_layers(cache)
    if not cache.layers:
        raise _unsupported("it left its cache empty", "a model that fills a DynamicCache")
    for keys, values in layers_of(cache):
        if keys is None or values is None or keys.dim() != 4 or values.dim() != 4:
            raise _unsupported("a layer has no keys and values of its own", "KV in every layer")
        yield keys, values


def _check_layers(cache: DynamicCache) -> None:
    for index, layer in enumerate(cache.layers):
        if type(layer) not in (DynamicLayer, _WindowLayer):
            raise _unsupported(
                f"layer {index} is a {type(layer).__name__}",
                "full or sliding-window attention in every layer",
            )


def _start(layer: DynamicLayer, keys: torch.Tensor, values: torch.Tensor) -> None:
    # Older releases take only the keys to infer type and device.
    wanted = len(inspect.signature(layer.lazy_initialization).parameters)
    layer.lazy_initialization(*(keys, values)[:wanted])
    layer.keys, layer.values = keys, values
    if layer.is_sliding:
        layer.cumulative_length = keys.shape[-2]


def _dtype_name(dtype: torch.dtype) -> str:
    for name, candidate in DTYPES.items():
        if candidate == dtype:
            return name
    raise _unsupported(f"its cache has elements of type {dtype}", "one of " + ", ".join(DTYPES))


def base_model(model: Model) -> Model:
    """Return the transformers model inside PEFT and `torch.compile` wrappers."""
    model = getattr(model, "_orig_mod", model)
    return model.get_base_model() if hasattr(model, "get_base_model") else model


def text_config(model: Model) -> Any:  # noqa: ANN401  # see Model
    """Return the configuration of the language model, also within a multimodal one."""
    return base_model(model).config.get_text_config(decoder=True)


def _unsupported(why: str, limit: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"the KV of this model cannot be cached: {why}", field="model", limit=limit
    )
