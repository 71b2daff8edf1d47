"""`CachedGenerator`, which wraps a transformers model."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Self

import torch

from kvorum.client import KeyExtras
from kvorum.client.engines.transformers import rope
from kvorum.client.engines.transformers.generation import (
    FirstLogits,
    Generation,
    Prompt,
    generate_arguments,
    requested_adapter,
    split_prompt,
    uncacheable_option,
)
from kvorum.client.engines.transformers.guard import UncacheableError
from kvorum.client.engines.transformers.identity import Tokenizer
from kvorum.client.engines.transformers.kv_cache import Model, cache_argument, new_cache
from kvorum.client.engines.transformers.model_connector import ModelConnector
from kvorum.client.engines.transformers.settings import GeneratorSettings
from kvorum.client.engines.transformers.watch import ModelWatch
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.tokens import token_array

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt
    from transformers.cache_utils import DynamicCache

    from kvorum.client import Client
    from kvorum.client.engines.transformers.store_queue import StoreStats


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
        self._connector = ModelConnector(model, client, self._settings)
        self._queue = self._connector.queue
        self._model = model
        self._tokenizer = tokenizer
        self._cache_argument = cache_argument(model)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.close()

    @property
    def store_stats(self) -> StoreStats:
        """Counters of the background store."""
        return self._queue.stats

    @property
    def bypassed(self) -> Counter[str]:
        """Prompts that were generated without the cache, by reason, and errors of the client."""
        return self._connector.bypassed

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
        connector = self._connector
        prefix = None if extras is None else connector.read(tokens, extras)
        cache, watch = new_cache(self._model), None
        if extras is not None:
            watch = ModelWatch(self._model, requested_adapter(arguments))
            cache.on_update = watch.observe
        read_at = time.perf_counter()
        known = 0 if prefix is None else connector.restore(cache, prefix, tokens.size)
        if known:
            rope.clear_position_offsets(self._model)
        try:
            sequence = self._run(tokens, cache, arguments)
        except Exception:
            if connector.metrics is not None:
                duration_s = time.perf_counter() - started
                connector.metrics.record_request(duration_s, tokens.size, ok=False)
            raise
        total_s, ttft_s = time.perf_counter() - started, first.at - started
        connector.reader.break_even.observe_prefill(tokens.size - known, first.at - read_at)
        queued = 0
        if prefix is not None and extras is not None and watch is not None:
            # The last generated token was never fed to the model, so it has no KV.
            wanted = len(sequence) if self._settings.store_generated else tokens.size
            end = connector.storable_tokens(min(cache.get_seq_length(), wanted))
            start = prefix.tokens + prefix.skipped_tokens
            if end > start:
                after = self._extras(0, arguments, cache_salt)
                if connector.verify(watch, extras, after, end - start):
                    queued = connector.store(token_array(sequence[:end]), start, cache, extras)
        new = tuple(sequence[tokens.size :])
        if connector.metrics is not None:
            connector.metrics.record_request(
                total_s, tokens.size, len(new), cached_tokens=known, ttft_s=ttft_s
            )
        return Generation(
            tokens=new,
            text=self._decode(new),
            prompt_tokens=tokens.size,
            cached_tokens=known,
            ttft_s=ttft_s,
            total_s=total_s,
            store_queued=queued,
            prefix=prefix,
        )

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

    def prefill(self, prompt: Prompt, *, cache_salt: str | bytes | None = None) -> bool:
        """Compute and store a prompt's KV; return whether it was sent in time."""
        self.generate(prompt, max_new_tokens=1, cache_salt=cache_salt)
        return self.flush()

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
            variant = self._connector.guard.variant(0, adapter)
        except UncacheableError as error:
            raise InvalidArgumentError(str(error), field="model") from error
        return KeyExtras(cache_salt=cache_salt, adapter=variant)

    def _inputs(self, prompt: Prompt) -> tuple[npt.NDArray[np.uint32], dict[str, Any]]:
        if not isinstance(prompt, str):
            return split_prompt(prompt, self._model.device)
        if self._tokenizer is None:
            raise InvalidArgumentError(
                "prompt is text, but there is no tokenizer", field="prompt", limit="token ids"
            )
        return token_array(self._tokenizer(prompt)["input_ids"]), {}

    def _decode(self, tokens: tuple[int, ...]) -> str | None:
        if self._tokenizer is None:
            return None
        return str(self._tokenizer.decode(tokens, skip_special_tokens=True))

    def _extras(
        self, prompt_tokens: int, arguments: dict[str, Any], cache_salt: str | bytes | None
    ) -> KeyExtras | None:
        """Return the key extras of a request, or None if it must bypass the cache."""
        if option := uncacheable_option(self._model, arguments):
            self._connector.bypass(f"{option} may change the KV")
            return None
        return self._connector.extras(prompt_tokens, cache_salt, requested_adapter(arguments))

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
