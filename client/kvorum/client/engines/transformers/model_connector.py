"""Restores and stores one transformers model's KV, for `CachedGenerator` and `KvorumCache`."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import torch

from kvorum.client import KeyExtras, StoreResult
from kvorum.client.engines.shared.settings import process_metrics
from kvorum.client.engines.shared.sources import count_by_source, prompt_runs
from kvorum.client.engines.transformers.generation import FirstLogits, generate_arguments
from kvorum.client.engines.transformers.guard import ModelGuard, UncacheableError
from kvorum.client.engines.transformers.kv_cache import (
    CacheShape,
    LayerKv,
    Model,
    copy_out,
    fill,
    finite_tokens,
    layers_of,
    nbytes,
    text_config,
)
from kvorum.client.engines.transformers.prefix import Prefix, PrefixReader
from kvorum.client.engines.transformers.store_queue import StoreJob, StoreQueue
from kvorum.client.lowlevel import access
from kvorum.core.errors import InvalidArgumentError

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt
    from transformers.cache_utils import DynamicCache

    from kvorum.client import Client, ClientMetrics, StoredBlock
    from kvorum.client.engines.transformers.settings import GeneratorSettings
    from kvorum.client.engines.transformers.watch import ModelWatch

_LOG: Final = logging.getLogger(__name__)

_WARMUP_TOKENS: Final = 64
_WINDOW_BYTES: Final = 128 << 20


class ModelConnector:
    """The state that the requests to one model share: guard, measured speeds and store queue.

    Raises:
        InvalidArgumentError: the model's KV cannot be cached, or the model is in training mode.
        FingerprintError: the client's fingerprint does not match the model; names the field.
    """

    def __init__(self, model: Model, client: Client, settings: GeneratorSettings) -> None:
        if model.training:
            raise InvalidArgumentError(
                "the model is in training mode", field="model", hint="call model.eval() first"
            )
        self._shape = CacheShape.probe(model)
        self._shape.check(client.fingerprint)
        self._model = model
        self._settings = settings
        self._block_tokens = client.fingerprint.block_tokens
        self._bypassed: Counter[str] = Counter()
        self.client = client
        self.reader = PrefixReader(client, self._shape, settings)
        self.queue = StoreQueue(settings.store_jobs_max, settings.store_bytes_max)
        self._warm_up()
        # After the first generation, so that lazily created state does not count as a change.
        self.guard = ModelGuard(model, client.fingerprint, verify_weights=settings.verify_weights)

    def _warm_up(self) -> None:
        """Measure the prefill speed, which sets the deadline of even the first fetch."""
        model, first = self._model, FirstLogits()
        positions = getattr(text_config(model), "max_position_embeddings", None) or _WARMUP_TOKENS
        length = min(_WARMUP_TOKENS, positions - 1)
        ids = torch.zeros((1, length), dtype=torch.long, device=model.device)
        arguments = generate_arguments(model, {}, first, greedy=True, max_new_tokens=1)
        started = time.perf_counter()
        with torch.inference_mode():
            model.generate(input_ids=ids, attention_mask=torch.ones_like(ids), **arguments)
        self.reader.break_even.observe_prefill(length, first.at - started)

    @property
    def metrics(self) -> ClientMetrics | None:
        """The collector that tracks the client, if any."""
        return access.metrics(self.client)

    @property
    def bypassed(self) -> Counter[str]:
        """Prompts that were generated without the cache, by reason, and errors of the client."""
        return self._bypassed + self.reader.failures

    def bypass(self, reason: str) -> None:
        """Count a prompt that is generated without the cache; each reason is logged once."""
        if not self._bypassed[reason]:
            _LOG.warning("generating without the cache: %s", reason)
        self._bypassed[reason] += 1

    def extras(
        self,
        prompt_tokens: int,
        cache_salt: str | bytes | None,
        adapter: str | None = None,
        *,
        quick: bool = False,
    ) -> KeyExtras | None:
        """Return the key extras of a request, or None if it must bypass the cache.

        The other arguments are those of `ModelGuard.variant`.
        """
        if self._shape.window and prompt_tokens > self._shape.window:
            reason = "the prompt is longer than the sliding window"
        elif self._shape.tokens_max and prompt_tokens > self._shape.tokens_max:
            reason = "the rotary embedding changes at this length"
        else:
            try:
                variant = self.guard.variant(prompt_tokens, adapter, quick=quick)
                return KeyExtras(cache_salt=cache_salt, adapter=variant)
            except UncacheableError as error:
                reason = str(error)
                self._record_unverified(self.storable_tokens(prompt_tokens))
        self.bypass(reason)
        return None

    def verify(
        self, watch: ModelWatch, before: KeyExtras, after: KeyExtras | None, tokens: int
    ) -> bool:
        """Return whether the model kept its identity while it computed `tokens` to be stored.

        `before` and `after` are the request's `extras` at its start and now. A callback or another
        thread may have changed the model in between.
        """
        if after == before and not watch.saw_change():
            return True
        if after is not None:  # otherwise `extras` has counted its own reason
            self.bypass("the model changed during the request")
        self._record_unverified(tokens)
        return False

    def _record_unverified(self, tokens: int) -> None:
        (self.metrics or process_metrics()).record_unverified(tokens)

    def read(self, tokens: npt.NDArray[np.uint32], extras: KeyExtras) -> Prefix:
        """Fetch the longest stored prefix of `tokens`, unless recomputing it is faster."""
        if tokens.size < self._block_tokens:
            return Prefix()
        prefix = self.reader.read(tokens, extras)
        if prefix.skipped_tokens and (metrics := self.metrics) is not None:
            metrics.record_skipped_fetch(prefix.skipped_tokens)
        return prefix

    def restore(self, cache: DynamicCache, prefix: Prefix, prompt_tokens: int) -> int:
        """Load the prefix into the empty `cache`; count and return the tokens restored."""
        if prefix.kv is None:
            access.record_supply(self.client, {}, prompt_tokens)
            return 0
        # The model needs at least one input token to produce logits.
        known = min(prefix.tokens, prompt_tokens - 1)
        fill(cache, prefix.kv[:, :, :, :known], self._shape.devices)
        access.record_usage(self.client, prefix.blocks, 0, known)
        supplied = count_by_source(prompt_runs(self.client, prefix.blocks), 0, known)
        access.record_supply(self.client, supplied, prompt_tokens)
        return known

    def storable_tokens(self, tokens: int) -> int:
        """Return how many of `tokens` leading tokens may be stored, in whole blocks."""
        tokens = min(tokens, self._shape.tokens_max or tokens)
        return tokens - tokens % self._block_tokens

    def store(
        self, tokens: npt.NDArray[np.uint32], start: int, cache: DynamicCache, extras: KeyExtras
    ) -> int:
        """Queue the blocks from token `start` on; return how many the queue took."""
        if len({layer.get_seq_length() for layer in cache.layers}) > 1:
            self.bypass("a forward pass skipped or repeated a layer")
            self._record_unverified(len(tokens) - start)
            return 0
        size, layers = self._block_tokens, layers_of(cache)
        blocks = (len(tokens) - start) // size
        unsent = [(keys[:, :, start:], values[:, :, start:]) for keys, values in layers]

        def truncate(room_bytes: int) -> StoreJob | None:
            kept = min(blocks, room_bytes // (size * self._shape.token_bytes))
            if kept > 0:  # the copy below waits for the device anyway
                kept = (self._finite_end(layers, start, start + kept * size) - start) // size
            if kept < 1:
                return None
            # A copy, because a view would keep the whole cache in memory.
            kv = copy_out(unsent, self._shape, 0, kept * size)
            head = [(keys[None], values[None]) for keys, values in kv]
            run = partial(self._send, tokens[: start + kept * size], start, head, extras)
            return StoreJob(run, nbytes(head), kept)

        def send() -> StoreResult:
            end = self._finite_end(layers, start, len(tokens))
            return self._send(tokens[:end], start, unsent, extras)

        return self.queue.submit(StoreJob(send, nbytes(layers), blocks, truncate))

    def _finite_end(self, layers: Sequence[LayerKv], start: int, end: int) -> int:
        """Shorten the blocks from token `start` to `end` to those before any non-finite KV."""
        finite = finite_tokens(layers, end)
        kept = max(start, self.storable_tokens(finite))
        if kept < end:
            _LOG.warning("non-finite KV is not stored: first_token=%d", finite)
            self._record_unverified(end - kept)
        return kept

    def _send(
        self,
        tokens: npt.NDArray[np.uint32],
        start: int,
        layers: Sequence[LayerKv],
        extras: KeyExtras,
    ) -> StoreResult:
        """Store `layers`, the KV from token `start` on, one window at a time; runs in the queue."""
        size = self._block_tokens
        step = size * max(1, _WINDOW_BYTES // (size * self._shape.token_bytes))
        blocks: list[StoredBlock] = []
        for begin in range(start, tokens.size, step):
            end = min(begin + step, tokens.size)
            result = self.client.store(
                tokens[:end],
                copy_out(layers, self._shape, begin - start, end - start),
                first_block=begin // size,
                deadline_s=self._settings.store_deadline_s,
                extras=extras,
            )
            blocks += result.blocks
            if result.refused:  # no lookup reaches blocks after a gap
                break
        return StoreResult(tuple(blocks))
