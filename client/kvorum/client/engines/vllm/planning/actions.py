"""Applies `kv_transfer_params["kvorum"]` of vLLM's requests and pins their shared contexts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

from kvorum.client import Client, KeyExtras
from kvorum.client.engines.shared.request_contexts import ContextBlocks, RequestContexts
from kvorum.client.engines.shared.request_filing import RequestFiling
from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.client.engines.shared.request_pins import PinBudget, PinLimits, RequestPins
from kvorum.client.engines.vllm.interfaces import Request
from kvorum.client.prompts import ConversationIndex, PinnedPrefixes, PromptStore
from kvorum.client.prompts.tokenization import common_prefix

KeysOf: TypeAlias = Callable[[Sequence[int], KeyExtras], list[bytes]]


class BlockKeys(NamedTuple):
    """How a route maps tokens to blocks. The functions may block, and raise `KvorumError`.

    Attributes:
        saved: every block that may be saved for these tokens; a prefix's blocks come first.
        restored: the blocks that a hit on all of these tokens needs.
        block_bytes: the size of the largest block.
        contexts: finds the blocks of a shared context.
        last_tokens: tokens at the end of a prompt that no hit can include.
    """

    saved: KeysOf
    restored: KeysOf
    block_bytes: int
    contexts: ContextBlocks
    last_tokens: int = 0


class Spans(NamedTuple):
    """How a route stores the pages of full attention, which are those that routers index.

    Attributes:
        group: their KV cache group.
        tokens: the tokens that are stored together.
        keys: the key of one block for each such span of a prompt; like those of `BlockKeys`.
    """

    group: int
    tokens: int
    keys: KeysOf


class RequestActions:
    """Pins and files the blocks of requests. It owns `store`, and only `close` blocks."""

    def __init__(
        self, store: PromptStore, client: Client, keys: BlockKeys, limits: PinLimits
    ) -> None:
        prefixes = PinnedPrefixes(store, client)
        self.filing = RequestFiling()
        self._store = store
        self._keys = keys
        self._pins = RequestPins(prefixes, limits, keys.block_bytes)
        self._conversations = ConversationIndex(prefixes)
        self.contexts: RequestContexts | None = None
        if limits.has_contexts:
            budget = PinBudget(prefixes, limits, keys.block_bytes)
            self.contexts = RequestContexts(prefixes, keys.contexts, budget)

    def pin(self, request: Request, params: RequestParams, extras: Callable[[], KeyExtras]) -> None:
        """Pin the prefixes of a request whose prompt has been computed, once they are stored."""
        prompt = request.all_token_ids[: request.num_prompt_tokens]
        end = len(prompt) - self._keys.last_tokens

        def keys() -> list[list[bytes]]:
            found = extras()
            ends = (end if x.pin_tokens is None else min(x.pin_tokens, end) for x in params.pins)
            return [self._keys.restored(prompt[:count], found) for count in ends]

        self._pins.submit(params, request.cache_salt, keys)

    def file(
        self, request: Request, params: RequestParams, extras: Callable[[], KeyExtras]
    ) -> None:
        """File the blocks of a finished request under its user."""
        tokens, user = request.all_token_ids[:], str(params.user)

        def record() -> None:
            found = extras()
            if keys := self._keys.saved(tokens, found):
                shared = common_prefix(
                    keys, self._keys.saved(tokens[: params.shared_tokens], found)
                )
                self._conversations.record_keys(
                    user, params.conversation, keys, shared, len(tokens)
                )

        self.filing.submit(record)

    def close(self) -> None:
        """Finish the queued work and close the store."""
        if self.contexts:
            self.contexts.close()
        self._pins.close()
        self.filing.close()
        self._store.close()
