"""A transformers `Cache` that shares prompt KV through a cluster, for a plain `model.generate`.

The `Cache` interface receives tensors but no tokens. So hooks around the model's forward pass
derive the keys from its actual inputs, and a wrapper of `prepare_inputs_for_generation` checks that
each step continues the cached tokens. They do not affect a call without a `KvorumCache`.
"""

from __future__ import annotations

import atexit
import inspect
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

import torch

from kvorum.client import Client, KeyExtras
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.transformers import rope
from kvorum.client.engines.transformers.identity import fingerprint_of
from kvorum.client.engines.transformers.kv_cache import Model, ObservedCache, base_model, new_cache
from kvorum.client.engines.transformers.model_connector import ModelConnector
from kvorum.client.engines.transformers.settings import GeneratorSettings
from kvorum.client.engines.transformers.watch import ModelWatch
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.tokens import token_array

if TYPE_CHECKING:
    from kvorum.client import ClientMetrics
    from kvorum.client.engines.transformers.store_queue import StoreStats

_CACHE_ARGUMENTS: Final = ("cache", "past_key_values")
_POSITIONS: Final = ("position_ids", "cache_position")
_PER_TOKEN: Final = ("input_ids", "mm_token_type_ids", *_POSITIONS)
"""Inputs of a forward pass that cover only the tokens that are not in the cache."""
_HARMLESS: Final = {"input_ids", "use_cache", "logits_to_keep", "return_dict", *_CACHE_ARGUMENTS}

_lock: Final = threading.Lock()
_connectors: Final[weakref.WeakSet[ModelConnector]] = weakref.WeakSet()


@dataclass(slots=True)
class _Usage:
    """What one cache was used for. It is reported when the cache is released."""

    prompt_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
    ttft_s: float | None = None
    duration_s: float = 0.0
    ok: bool = True

    def report(self, metrics: ClientMetrics) -> None:
        if self.prompt_tokens:
            metrics.record_request(
                self.duration_s,
                self.prompt_tokens,
                self.output_tokens,
                ok=self.ok,
                cached_tokens=self.cached_tokens,
                ttft_s=self.ttft_s,
            )


class _Prefill(NamedTuple):
    """The forward pass of a shareable prompt, whose first `stored_tokens` are in the cluster."""

    prompt: torch.Tensor
    computed_tokens: int
    stored_tokens: int
    extras: KeyExtras
    started_s: float
    watch: ModelWatch | None  # None if there is nothing to store


class KvorumCache(ObservedCache):
    """The cache of one request. It restores the longest stored prefix and stores the prompt's rest.

    The first cache of a model fingerprints it and connects. Later ones with equal arguments, apart
    from `cache_salt`, reuse that connection. Batches, beams, padding and images bypass the cluster.

    Args:
        model: a transformers causal language model, in evaluation mode.
        endpoints: addresses of nodes; None for the KVORUM_* variables; or an open `Client` whose
            fingerprint is `fingerprint_of` this model.
        cache_salt: only requests with the same salt share blocks.
        revision: text that identifies the weights, such as their commit; None hashes them.
        settings: time and memory limits.
        options: the options of `ConnectorSettings`, such as `zone`, `namespace` and `token_file`.

    Raises:
        InvalidArgumentError: an option is invalid, or the model's KV cannot be cached.
        FingerprintError: the namespace or the client belongs to another model.

    Example:
        >>> model.generate(**inputs, cache=KvorumCache(model, "127.0.0.1:7411"))  # doctest: +SKIP
    """

    def __init__(
        self,
        model: Model,
        endpoints: str | Sequence[str] | Client | None = None,
        *,
        cache_salt: str | bytes | None = None,
        revision: str | None = None,
        settings: GeneratorSettings | None = None,
        **options: object,
    ) -> None:
        KeyExtras(cache_salt=cache_salt)  # validates the salt
        with _lock:
            self._observer = _Observer.of(model)
            self._connector = self._observer.connect(model, endpoints, revision, settings, options)
        super().__init__(config=base_model(model).config)
        self.layers = new_cache(model).layers
        self._model = model
        self._salt = cache_salt
        self._usage = _Usage()
        self._seen: torch.Tensor | None = None
        self._embedded_tokens = 0
        self._prefill: _Prefill | None = None
        self._step_started_s: float | None = None
        if (metrics := self._connector.metrics) is not None:
            weakref.finalize(self, self._usage.report, metrics)

    @property
    def cached_tokens(self) -> int:
        """Prompt tokens that were restored from the cluster."""
        return self._usage.cached_tokens

    @property
    def bypassed(self) -> Counter[str]:
        """This connection's prompts that bypassed the cluster, by reason, and its errors."""
        return self._connector.bypassed

    @property
    def store_stats(self) -> StoreStats:
        """Counters of this connection's background store."""
        return self._connector.queue.stats

    def flush(self, timeout_s: float | None = None) -> bool:
        """Wait until the connection's queued blocks are sent; see `CachedGenerator.flush`."""
        queue = self._connector.queue
        return queue.flush(queue.drain_timeout_s if timeout_s is None else timeout_s)

    @staticmethod
    def disconnect(model: Model) -> None:
        """Flush and close the model's connections. Its next cache fingerprints it again."""
        with _lock:
            observer = _Observer.of(model)
            connectors, observer.connectors = observer.connectors, {}
        for (_, target, *_), connector in connectors.items():
            connector.queue.close(connector.queue.drain_timeout_s)
            if target is not connector.client:
                connector.client.close()

    def reset(self) -> None:
        """Empty the cache. Some versions zero the tensors in place, which a queued store reads."""
        self.layers = new_cache(self._model).layers

    def __reduce_ex__(self, protocol: object) -> Any:  # noqa: ANN401  # never returns
        raise _misuse("a KvorumCache cannot be copied or pickled")

    def _check_sequence(self, observer: _Observer, sequence: torch.Tensor) -> None:
        """Raise unless `sequence` starts with the tokens in this cache and has further ones."""
        if observer is not self._observer:
            raise _misuse("this KvorumCache was created for another model")
        if not (held := self.get_seq_length()):
            return
        known = held - self._embedded_tokens
        if self._seen is None or not self._usage.ok or sequence.shape[1] <= known:
            raise _not_continued(held)
        seen = self._seen[:, :known]
        if not torch.equal(sequence[:, : seen.shape[1]], seen):
            raise _not_continued(held)

    def _start_step(self, sequence: torch.Tensor, inputs: Mapping[str, Any]) -> None:
        """Check and count a step of `generate`, whose `inputs` are the end of `sequence`."""
        if inputs.get("use_cache") is False:
            raise InvalidArgumentError("use_cache is False", field="use_cache", limit="True")
        ids, held = inputs.get("input_ids"), self.get_seq_length()
        rows, width = (inputs["inputs_embeds"] if ids is None else ids).shape[:2]
        if not held:
            self._embedded_tokens = width - sequence.shape[1]
            self._usage.prompt_tokens += rows * width
        elif ids is None or sequence.shape[1] != held - self._embedded_tokens + width:
            raise _not_continued(held)
        # Beam search reorders the generated tokens of a batch, so only its prompts are compared.
        if not held or rows == 1:
            self._seen = sequence.clone()
        self._usage.output_tokens += rows
        self._step_started_s = time.perf_counter()

    def _before_forward(self, inputs: dict[str, Any]) -> None:
        """In the first step of `generate`, restore a prefix and remove it from `inputs`."""
        connector, self._prefill = self._connector, None
        if self._step_started_s is None or self.get_seq_length():
            return
        if reason := _bypass_reason(inputs):
            connector.bypass(reason)
            return
        ids = inputs["input_ids"]
        # Assisted decoding appends draft tokens to the prompt, and needs their logits.
        prompt = ids[0, : ids.shape[1] - inputs["logits_to_keep"] + 1].cpu()
        if (extras := connector.extras(ids.shape[1], self._salt)) is None:
            return
        prefix = connector.read(token_array(prompt), extras)
        stored, watch = prefix.tokens + prefix.skipped_tokens, None
        if connector.storable_tokens(len(prompt)) > stored:
            watch = ModelWatch(self._model)
            self.on_update = watch.observe
        read_at = time.perf_counter()
        known = connector.restore(self, prefix, len(prompt))
        self._usage.cached_tokens += known
        if known and inputs.get("position_ids") is None:
            rope.clear_position_offsets(self._model)
        for name in _PER_TOKEN:
            if inputs.get(name) is not None:
                inputs[name] = inputs[name][..., known:]
        self._prefill = _Prefill(prompt, ids.shape[1] - known, stored, extras, read_at, watch)

    def _after_forward(self, *, ok: bool) -> None:
        """Time a step of `generate`. After the first, queue the prompt's new blocks."""
        self.on_update = None
        prefill, self._prefill = self._prefill, None
        started_s, self._step_started_s = self._step_started_s, None
        if started_s is None:
            return
        usage = self._usage
        if ok and usage.ttft_s is None and self.layers[-1].keys.is_cuda:
            torch.cuda.synchronize(self.layers[-1].keys.device)
        now = time.perf_counter()
        usage.duration_s += now - started_s
        usage.ttft_s = usage.ttft_s or usage.duration_s
        usage.ok &= ok
        if ok and prefill is not None:
            self._finish_prefill(prefill, now)

    def _finish_prefill(self, prefill: _Prefill, now: float) -> None:
        connector, computed = self._connector, prefill.computed_tokens
        connector.reader.break_even.observe_prefill(computed, now - prefill.started_s)
        if prefill.watch is None:
            return
        start, end = prefill.stored_tokens, connector.storable_tokens(len(prefill.prompt))
        after = connector.extras(0, self._salt, quick=True)
        if connector.verify(prefill.watch, prefill.extras, after, end - start):
            connector.store(token_array(prefill.prompt[:end]), start, self, prefill.extras)


class _Observer:
    """Wraps a model's `prepare_inputs_for_generation`, and holds its connections."""

    def __init__(self, prepare: Callable[..., dict[str, Any]]) -> None:
        self.__wrapped__ = prepare  # `generate` validates its options against this signature
        self.connectors: dict[tuple[Hashable, ...], ModelConnector] = {}

    @classmethod
    def of(cls, model: Model) -> Self:
        """Return the model's observer; the first call installs it."""
        base = base_model(model)
        prepare = base.prepare_inputs_for_generation
        observer = inspect.unwrap(prepare, stop=lambda one: isinstance(one, cls))
        if not isinstance(observer, cls):
            observer = base.prepare_inputs_for_generation = cls(prepare)
            base.register_forward_pre_hook(_forward_pre_hook, with_kwargs=True)
            base.register_forward_hook(_forward_hook, with_kwargs=True, always_call=True)
        return observer

    def __reduce__(self) -> tuple[type[Self], tuple[object]]:
        # A copy of the model does not inherit the connections.
        return type(self), (self.__wrapped__,)

    def __call__(self, input_ids: torch.Tensor, *args: object, **kwargs: object) -> dict[str, Any]:
        if (cache := _cache_in(kwargs)) is not None:
            cache._check_sequence(self, input_ids)  # noqa: SLF001
        inputs = self.__wrapped__(input_ids, *args, **kwargs)
        if cache is not None and cache is _cache_in(inputs):
            cache._start_step(input_ids, inputs)  # noqa: SLF001
        return inputs

    def connect(
        self,
        model: Model,
        endpoints: str | Sequence[str] | Client | None,
        revision: str | None,
        settings: GeneratorSettings | None,
        options: Mapping[str, object],
    ) -> ModelConnector:
        """Return the connector for these arguments of `KvorumCache`, and create it if needed."""
        settings = settings or GeneratorSettings()
        target: Client | ConnectorSettings
        if isinstance(endpoints, Client):
            if options or revision:
                name = min(options, default="revision")
                raise InvalidArgumentError(f"{name} is given together with a client", field=name)
            target = endpoints
        else:
            given = {} if endpoints is None else {"endpoints": endpoints}
            target = ConnectorSettings.parse({**given, **options}, unused=("transfer_threads",))
            if revision and target.weights_revision not in (None, revision):
                raise InvalidArgumentError(
                    "revision differs from weights_revision", field="revision"
                )
            revision = revision or target.weights_revision
            settings = replace(settings, break_even=settings.break_even and target.break_even)
            if "memory_bytes" in options:
                settings = replace(settings, store_bytes_max=target.memory_bytes)
        key = model, target, settings, revision
        if key not in self.connectors:
            client = target if isinstance(target, Client) else _connect(model, target, revision)
            self.connectors[key] = ModelConnector(model, client, settings)
            _connectors.add(self.connectors[key])
            # Exit handlers run in reverse order, and this one must precede the client's.
            atexit.unregister(_flush_all)
            atexit.register(_flush_all)
        return self.connectors[key]


def _connect(model: Model, settings: ConnectorSettings, revision: str | None) -> Client:
    # A directory's name must not separate equal models. A named namespace was created with it.
    name = None if settings.namespace else type(base_model(model)).__name__
    return settings.open_client(fingerprint_of(model, name=name, revision=revision))


def _forward_pre_hook(
    _module: Model, args: object, kwargs: dict[str, Any]
) -> tuple[object, dict[str, Any]]:
    if (cache := _cache_in(kwargs)) is not None:
        cache._before_forward(kwargs)  # noqa: SLF001
    return args, kwargs


def _forward_hook(_module: Model, _args: object, kwargs: Mapping[str, Any], output: object) -> None:
    if (cache := _cache_in(kwargs)) is not None:
        cache._after_forward(ok=output is not None)  # noqa: SLF001


def _flush_all() -> None:
    for connector in list(_connectors):
        connector.queue.close(connector.queue.drain_timeout_s)


def _cache_in(inputs: Mapping[str, Any]) -> KvorumCache | None:
    caches = (inputs.get(name) for name in _CACHE_ARGUMENTS)
    return next((cache for cache in caches if isinstance(cache, KvorumCache)), None)


def _bypass_reason(inputs: Mapping[str, Any]) -> str | None:
    """Return why the first forward pass must compute all of its tokens, if it must."""
    ids, kept = inputs.get("input_ids"), inputs.get("logits_to_keep")
    if ids is None:
        return "the prompt is given as embeddings"
    if len(ids) != 1:
        return "the request has several sequences or beams"
    if not isinstance(kept, int) or not 0 < kept <= ids.shape[1]:
        return "the model computes the logits of every token"
    for name in sorted(inputs.keys() - _HARMLESS):
        if not _is_neutral(name, inputs[name], ids.shape[1]):
            return f"{name} may change the KV or need all of it computed"
    return None


def _is_neutral(name: str, value: object, tokens: int) -> bool:
    """Whether an input has the value that it has for one prompt of text without padding."""
    if not isinstance(value, torch.Tensor):
        return value is None or value is False or (isinstance(value, dict) and not value)
    if value.shape[-1:] != (tokens,):
        return False
    if name in _POSITIONS:
        return bool((value == torch.arange(tokens, device=value.device)).all())
    if name == "attention_mask":
        return value.ndim == 2 and bool((value == 1).all())
    return name == "mm_token_type_ids" and not value.any()


def _not_continued(tokens: int) -> InvalidArgumentError:
    return _misuse(
        f"the input does not continue the {tokens} tokens in this KvorumCache: "
        "it was used for another prompt, or prefill_chunk_size is set"
    )


def _misuse(message: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        message, field="cache", hint="create a KvorumCache for each request"
    )
