"""Applies the parameters of vLLM's requests for Kvorum, and pins their shared contexts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from kvorum.client import Client, KeyExtras
from kvorum.client.engines.shared.request_contexts import ContextBlocks, RequestContexts
from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.client.engines.shared.request_pins import PinBudget, PinLimits, RequestPins
from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.planning.reports import OnceLog
from kvorum.client.engines.vllm.provenance.transfer_params import (
    params_of,
    transfer_limits,
    unknown_param,
    xargs_of,
)
from kvorum.client.engines.vllm.request_state import RequestState
from kvorum.client.prompts import PinnedPrefixes, PromptStore
from kvorum.client.prompts.chat.params import KEY, merged_params
from kvorum.client.prompts.salts import is_unsaved
from kvorum.core.errors import InvalidArgumentError

KeysOf: TypeAlias = Callable[[Sequence[int], KeyExtras], list[bytes]]

_UNSAVED: Final = RequestParams(save=False)
_ERROR_CHARS_MAX: Final = 512
_UNKNOWN_PARAM_WARNING: Final = (
    "Kvorum does not save or audit requests with the key %s in kv_transfer_params, "
    "because it may change their KV"
)


class BlockKeys(NamedTuple):
    """How a format maps tokens to blocks. The functions may block, and raise `KvorumError`.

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
    """How a format stores the pages of full attention, which are those that routers index.

    Attributes:
        group: their KV cache group.
        tokens: the tokens that are stored together.
        keys: the key of one block for each such span of a prompt; like those of `BlockKeys`.
    """

    group: int
    tokens: int
    keys: KeysOf


class RequestActions:
    """Pins the blocks of requests. It owns `store`, and only `close` blocks."""

    def __init__(
        self, store: PromptStore, client: Client, keys: BlockKeys, limits: PinLimits
    ) -> None:
        prefixes = PinnedPrefixes(store, client)
        self._store = store
        self._keys = keys
        self._pins = RequestPins(prefixes, limits, keys.block_bytes)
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

    def close(self) -> None:
        """Finish the queued work and close the store."""
        if self.contexts:
            self.contexts.close()
        self._pins.close()
        self._store.close()


class ParamsReader:
    """Reads the parameters of each new state, in the scheduler's thread."""

    def __init__(self, *, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._warnings = OnceLog()
        # Callers choose these names, so they must not use up the limit of the other warnings.
        self._unknown_names = OnceLog()

    def read(
        self,
        state: RequestState[Any],
        earlier: RequestState[Any] | None,
        actions: RequestActions | None,
    ) -> None:
        """Parse a request's parameters, or take them from its `earlier` state."""
        if earlier is not None:  # other connectors change the keys while the request runs
            state.params, state.limits = earlier.params, earlier.limits
            state.unknown_param, state.error = earlier.unknown_param, earlier.error
            return
        state.unknown_param = unknown_param(state.request)
        state.limits = transfer_limits(state.request)
        state.params, state.error = self._parse(state.request, actions)
        if is_unsaved(state.request.cache_salt):
            state.params = msgspec.structs.replace(state.params, save=False)
        if state.limits.error:
            state.error = state.limits.error
            self._warnings.warn("Kvorum found an invalid cap: the request is %s", state.error)
        if name := state.unknown_param:  # such a request neither pins nor saves
            if state.params.pins or state.params.user is not None:
                state.error = f"not saved, because of the key {name} in kv_transfer_params"
            state.params = RequestParams(save=state.params.save, account=state.params.account)
            self._unknown_names.warn(_UNKNOWN_PARAM_WARNING, name)

    def _parse(
        self, request: Request, actions: RequestActions | None
    ) -> tuple[RequestParams, str | None]:
        """Return a request's parameters, and why they are ignored."""
        transfer = params_of(request)
        in_transfer, in_xargs = transfer.get(KEY), xargs_of(request).get(KEY)
        if in_transfer is None and in_xargs is None:
            return RequestParams(), None
        error = None
        if response := _prefill_response(in_transfer):
            in_transfer, error = response
        try:
            params = RequestParams.parse(merged_params(in_transfer, in_xargs))
        except InvalidArgumentError as invalid:  # it may have been meant for a user, or not to save
            message = "Kvorum does not save a request with an invalid %s"
            self._warnings.warn(message, str(invalid.field))
            return _UNSAVED, str(invalid)
        if response and in_xargs is None:  # it has replaced the caller's parameters
            params = msgspec.structs.replace(params, save=False)
        if params.pins and transfer.get("do_remote_prefill"):  # the prefill engine has made them
            params = msgspec.structs.replace(params, pins=())
        if params.pins and not (actions and self._is_enabled):
            error = "the connector's option request_params is off"
            self._warnings.warn("Kvorum ignores a request's pins: %s", error)
            params = msgspec.structs.replace(params, pins=())
        return params, error


def _prefill_response(given: object) -> tuple[dict[Any, Any], str | None] | None:
    """Recognize the response of a prefill engine, which routers pass on to the decode engine.

    Return the request's fields that it implies, and its error, which the caller has yet to see.
    """
    if not isinstance(given, dict):
        return None
    fields, error = dict(given), None
    has_account = isinstance(fields.get("account"), dict)
    if has_account:
        fields["account"] = True
    if isinstance(fields.get("error"), str):
        error = fields.pop("error")[:_ERROR_CHARS_MAX]
    return (fields, error) if has_account or error is not None else None
