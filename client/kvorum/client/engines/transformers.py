"""Connector to Hugging Face transformers.

`CachedGenerator` looks up a prompt, fetches the longest stored prefix into the model's cache,
computes the rest, and stores new full blocks in the background. Cluster failures never fail a
generation.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self

import torch

from kvorum.client import KeyExtras, StoreResult
from kvorum.client.engines import rope
from kvorum.client.engines.generation import (
    FirstLogits,
    Generation,
    Prompt,
    generate_arguments,
    requested_adapter,
    split_prompt,
    uncacheable_option,
)
from kvorum.client.engines.guard import ModelGuard, UncacheableError
from kvorum.client.engines.identity import (
    Tokenizer,
    fingerprint_of,
)
from kvorum.client.engines.kv_cache import (
    CacheShape,
    LayerKv,
    Model,
    cache_argument,
    copy_out,
    fill,
    layers_of,
    nbytes,
    new_cache,
    text_config,
)
from kvorum.client.engines.prefix import Prefix, PrefixReader
from kvorum.client.engines.settings import GeneratorSettings
from kvorum.client.engines.store_queue import StoreJob, StoreQueue, StoreStats
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.tokens import token_array

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt
    from transformers.cache_utils import DynamicCache

    from kvorum.client import Client, StoredBlock

__all__ = ["CachedGenerator", "Generation", "GeneratorSettings", "Prefix", "fingerprint_of"]

_LOG: Final = logging.getLogger(__name__)

_WARMUP_TOKENS: Final = 64
_WINDOW_BYTES: Final = 128 << 20


class CachedGenerator:
    """Wraps a transformers causal language model to share prompt KV through a Kvorum cluster.

    The prompts of a batch run one by one, because padding would change the last bits of the KV and,
    in some models, the positions. Like its model, it is not thread-safe.

    Args:
        model: the model, in evaluation mode.
        client: a client whose fingerprint is `fingerprint_of` this model.
        tokenizer: the model's tokenizer; required for text prompts and results.
        settings: time and memory limits.

    Raises:
        InvalidArgumentError: the model's KV cannot be cached, or the model is in training mode.
        FingerprintError: the client's fingerprint does not match the model; names the field.

    Example:
        >>> with CachedGenerator(model, client, tokenizer=tokenizer) as generator:  # doctest: +SKIP
        ...     print(generator.generate("Once upon a time", max_new_tokens=20).text)
    """

    def __init__(
        self,
        model: Model,
        client: Client,
        *,
        tokenizer: Tokenizer | None = None,
        settings: GeneratorSettings | None = None,
    ) -> None:
        self._settings = settings or GeneratorSettings()
        if model.training:
            raise InvalidArgumentError(
                "the model is in training mode", field="model", hint="call model.eval() first"
            )
        self._shape = CacheShape.probe(model)
        self._fingerprint = client.fingerprint
        self._shape.check(self._fingerprint)
        self._model = model
        self._client = client
        self._tokenizer = tokenizer
        self._cache_argument = cache_argument(model)
        self._reader = PrefixReader(client, self._shape, self._settings)
        self._bypassed: Counter[str] = Counter()
        self._queue = StoreQueue(self._settings.store_jobs_max, self._settings.store_bytes_max)
        # Measure the prefill speed, which sets the deadline of even the first fetch.
        positions = getattr(text_config(model), "max_position_embeddings", None) or _WARMUP_TOKENS
        sample = [0] * min(_WARMUP_TOKENS, positions - 1)
        self.generate(sample, max_new_tokens=1, cached=False)
        # After the first generation, so that lazily created state does not count as a change.
        self._guard = ModelGuard(
            model, self._fingerprint, verify_weights=self._settings.verify_weights
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    @property
    def store_stats(self) -> StoreStats:
        """Counters of the background store."""
        return self._queue.stats

    @property
    def bypassed(self) -> Counter[str]:
        """Prompts that were generated without the cache, by reason, and errors of the client."""
        return self._bypassed + self._reader.failures

    def generate(
        self,
        prompt: Prompt,
        *,
        max_new_tokens: int = 64,
        greedy: bool = True,
        cached: bool = True,
        cache_salt: str | bytes | None = None,
        **options: object,
    ) -> Generation:
        """Generate for one prompt.

        Args:
            prompt: text, to which the tokenizer adds its special tokens; token ids of shape [n] or
                [1, n]; or a tokenizer's or processor's output for one prompt.
            max_new_tokens: maximum number of tokens to generate.
            greedy: always pick the likeliest token; False uses the model's generation
                configuration.
            cached: False generates with the same code but neither reads nor stores.
            cache_salt: only requests with the same salt share blocks.
            options: passed to the model's `generate`. Images, and any other option that may change
                the KV, bypass the cache; `bypassed` counts the reasons.

        Raises:
            InvalidArgumentError: the prompt is empty or not token ids, or an option interferes with
                the cache or requests several sequences.
        """
        started = time.perf_counter()
        tokens, inputs = self._inputs(prompt)
        first = FirstLogits()
        arguments = generate_arguments(
            self._model, options, first, greedy=greedy, max_new_tokens=max_new_tokens
        )
        arguments = {"tokenizer": self._tokenizer, **inputs, **arguments}
        extras = self._extras(tokens.size, arguments, cache_salt) if cached else None
        prefix = None if extras is None else self._read(tokens, extras)
        read_at = time.perf_counter()
        cache = new_cache(self._model)
        known = 0 if prefix is None else self._restore(cache, prefix, tokens.size)
        try:
            sequence = self._run(tokens, cache, arguments)
        except Exception:
            self._record_request(started, tokens.size, 0, ok=False)
            raise
        total_s = time.perf_counter() - started
        self._record_request(started, tokens.size, len(sequence) - tokens.size, ok=True)
        self._reader.prefill_rate.observe(tokens.size - known, first.at - read_at)
        queued = 0
        if prefix is not None and extras is not None:
            end = self._storable_tokens(cache, tokens.size, len(sequence))
            # A callback or another thread may have changed the model during the generation.
            if end > prefix.tokens and self._extras(0, arguments, cache_salt) == extras:
                queued = self._store(sequence[:end], prefix.tokens, layers_of(cache), extras)
        new = tuple(sequence[tokens.size :])
        text = None
        if self._tokenizer is not None:
            text = self._tokenizer.decode(new, skip_special_tokens=True)
        return Generation(
            tokens=new,
            text=text,
            prompt_tokens=tokens.size,
            cached_tokens=known,
            ttft_s=first.at - started,
            total_s=total_s,
            store_queued=queued,
            prefix=prefix,
        )

    def _record_request(self, started_s: float, prompt: int, output: int, *, ok: bool) -> None:
        if (metrics := self._client.core.operations.metrics) is not None:
            metrics.record_request(time.perf_counter() - started_s, prompt, output, ok=ok)

    def generate_batch(
        self,
        prompts: Iterable[Prompt],
        *,
        max_new_tokens: int = 64,
        greedy: bool = True,
        cached: bool = True,
        cache_salt: str | bytes | None = None,
        **options: object,
    ) -> list[Generation]:
        """Generate for prompts of any lengths, one after the other; see `generate`."""
        if isinstance(prompts, Mapping):
            raise InvalidArgumentError(
                "prompts is a mapping", field="prompts", limit="a list with one item per prompt"
            )
        return [
            self.generate(
                prompt,
                max_new_tokens=max_new_tokens,
                greedy=greedy,
                cached=cached,
                cache_salt=cache_salt,
                **options,
            )
            for prompt in prompts
        ]

    def flush(self, timeout_s: float | None = None) -> bool:
        """Wait until all queued blocks are sent; return False on timeout.

        The default timeout is 30 s plus 1 s per 32 MiB queued.

        Raises:
            InternalError: the background store crashed.
        """
        return self._queue.flush(self._queue.drain_timeout_s if timeout_s is None else timeout_s)

    def close(self, timeout_s: float | None = None) -> bool:
        """Flush, then stop the background thread. The model and the client stay open."""
        return self._queue.close(self._queue.drain_timeout_s if timeout_s is None else timeout_s)

    def key_extras(
        self, *, cache_salt: str | bytes | None = None, adapter: str | None = None
    ) -> KeyExtras:
        """Return the `extras` with which the client's own methods address this model's blocks.

        Raises:
            InvalidArgumentError: the model bypasses the cache in its current state.
        """
        try:
            return KeyExtras(cache_salt=cache_salt, adapter=self._guard.variant(0, adapter))
        except UncacheableError as error:
            raise InvalidArgumentError(str(error), field="model") from error

    def _inputs(self, prompt: Prompt) -> tuple[npt.NDArray[np.uint32], dict[str, Any]]:
        if not isinstance(prompt, str):
            return split_prompt(prompt, self._model.device)
        if self._tokenizer is None:
            raise InvalidArgumentError(
                "prompt is text, but there is no tokenizer", field="prompt", limit="token ids"
            )
        return token_array(self._tokenizer(prompt)["input_ids"]), {}

    def _extras(
        self, prompt_tokens: int, arguments: dict[str, Any], cache_salt: str | bytes | None
    ) -> KeyExtras | None:
        """Return the key extras of a request, or None if it must bypass the cache."""
        if option := uncacheable_option(self._model, arguments):
            reason = f"{option} may change the KV"
        elif self._shape.window and prompt_tokens > self._shape.window:
            reason = "the prompt is longer than the sliding window"
        elif self._shape.tokens_max and prompt_tokens > self._shape.tokens_max:
            reason = "the rotary embedding changes at this length"
        else:
            try:
                variant = self._guard.variant(prompt_tokens, requested_adapter(arguments))
                return KeyExtras(cache_salt=cache_salt, adapter=variant)
            except UncacheableError as error:
                reason = str(error)
        if not self._bypassed[reason]:
            _LOG.warning("generating without the cache: %s", reason)
        self._bypassed[reason] += 1
        return None

    def _read(self, tokens: npt.NDArray[np.uint32], extras: KeyExtras) -> Prefix:
        if tokens.size < self._fingerprint.block_tokens:
            return Prefix()
        return self._reader.read(tokens, extras)

    def _restore(self, cache: DynamicCache, prefix: Prefix, prompt_tokens: int) -> int:
        """Load the prefix into `cache`; return the number of tokens restored."""
        if prefix.kv is None:
            return 0
        # The model needs at least one input token to produce logits.
        known = min(prefix.tokens, prompt_tokens - 1)
        fill(cache, prefix.kv[:, :, :, :known], self._shape.devices)
        rope.clear_position_offsets(self._model)
        return known

    def _run(
        self, tokens: npt.NDArray[np.uint32], cache: DynamicCache, arguments: dict[str, Any]
    ) -> list[int]:
        """Prefill the rest of the prompt and generate; return all tokens."""
        ids = torch.from_numpy(tokens.astype("int64"))[None].to(self._model.device)
        with torch.inference_mode():
            inputs = {"attention_mask": torch.ones_like(ids), self._cache_argument: cache}
            sequences = self._model.generate(input_ids=ids, **inputs | arguments)
        sequence: list[int] = sequences[0].tolist()
        return sequence

    def _storable_tokens(self, cache: DynamicCache, prompt_tokens: int, all_tokens: int) -> int:
        """Return how many leading tokens may be stored, in whole blocks."""
        # The last generated token was never fed to the model, so it has no KV.
        held: int = min(cache.get_seq_length(), all_tokens)
        if not self._settings.store_generated:
            held = min(held, prompt_tokens)
        if self._shape.tokens_max is not None:
            held = min(held, self._shape.tokens_max)
        return held - held % self._fingerprint.block_tokens

    def _store(
        self, tokens: list[int], start: int, layers: Sequence[LayerKv], extras: KeyExtras
    ) -> int:
        """Queue the blocks from token `start` on; return how many the queue took."""
        size, ids = self._fingerprint.block_tokens, token_array(tokens)
        blocks = (len(tokens) - start) // size
        unsent = [(keys[:, :, start:], values[:, :, start:]) for keys, values in layers]

        def truncate(room_bytes: int) -> StoreJob | None:
            kept = min(blocks, room_bytes // (size * self._shape.token_bytes))
            if kept < 1:
                return None
            # A copy, because a view would keep the whole cache in memory.
            kv = copy_out(unsent, self._shape, 0, kept * size)
            head = [(keys[None], values[None]) for keys, values in kv]
            run = partial(self._send, ids[: start + kept * size], start, head, extras)
            return StoreJob(run, nbytes(head), kept)

        run = partial(self._send, ids, start, unsent, extras)
        return self._queue.submit(StoreJob(run, nbytes(layers), blocks, truncate))

    def _send(
        self,
        tokens: npt.NDArray[np.uint32],
        start: int,
        layers: Sequence[LayerKv],
        extras: KeyExtras,
    ) -> StoreResult:
        """Store `layers`, the KV from token `start` on, one window at a time; runs in the queue."""
        size = self._fingerprint.block_tokens
        step = size * max(1, _WINDOW_BYTES // (size * self._shape.token_bytes))
        blocks: list[StoredBlock] = []
        for begin in range(start, tokens.size, step):
            end = min(begin + step, tokens.size)
            result = self._client.store(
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
