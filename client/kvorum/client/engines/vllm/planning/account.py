"""Divides a request's prompt into the entries of the account; see `kvorum.core.status.account`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, Final

from kvorum.client.engines.shared.losses import LostTokens
from kvorum.client.engines.vllm.request_state import LoadPhase, RequestState
from kvorum.client.monitoring.metrics import Unloaded
from kvorum.core import limits
from kvorum.core.status.account import ENTRIES, GPU, OTHER_CACHE, RECENTLY_EVICTED, Cause
from kvorum.core.status.supply import Source

_CAUSES: Final = {
    Unloaded.AUDIT: Cause.AUDITED,
    Unloaded.DISPUTED: Cause.AUDITED,
    Unloaded.BREAK_EVEN: Cause.NOT_WORTH_LOADING,
    Unloaded.LOOKUP_LATE: Cause.TOO_SLOW,
    Unloaded.NOT_REQUESTED: Cause.BYPASSED,
}
_UNDIVIDED: Final = "computed"


def divide_prompt(state: RequestState[Any], supplied: Mapping[Source, int]) -> Counter[str]:
    """Return the account of a request that has started, after it has loaded `supplied` tokens."""
    prompt_tokens = state.request.num_prompt_tokens
    start = min(state.start_tokens or 0, prompt_tokens)
    account = Counter({source.value: tokens for source, tokens in supplied.items()})
    account[GPU] = min(state.local_tokens, start - account.total())
    account[OTHER_CACHE] = start - account.total()
    for cause, end, recent_end in _computed_spans(state):
        tokens = max(min(end, prompt_tokens) - start, 0)
        account[cause.value] += tokens
        if cause is Cause.EVICTED:
            account[RECENTLY_EVICTED] += min(max(recent_end - start, 0), tokens)
        start += tokens
    return +account


def _computed_spans(state: RequestState[Any]) -> Iterator[LostTokens]:
    """Yield the causes of the computed tokens in order. Each applies up to its end."""
    prompt_tokens, lookup = state.request.num_prompt_tokens, state.lookup
    if lookup is not None:
        yield LostTokens(_unloaded_cause(state), state.loadable_tokens, state.loadable_tokens)
        for lost in lookup.lost:
            yield lost._replace(end=min(lost.end, state.usable_tokens))
    elif state.pending is not None:  # no lookup could have found the last, partial block
        blocks = state.usable_tokens // limits.BLOCK_TOKENS_DEFAULT
        yield LostTokens(Cause.TOO_SLOW, blocks * limits.BLOCK_TOKENS_DEFAULT)
    else:
        yield LostTokens(state.no_lookup, prompt_tokens)
    yield LostTokens(Cause.NEW, prompt_tokens)


def _unloaded_cause(state: RequestState[Any]) -> Cause:
    if state.load is LoadPhase.FAILED:
        return state.load_failure
    if state.load is LoadPhase.GIVEN_UP or state.prefetch.is_given_up:
        return Cause.TOO_SLOW
    return _CAUSES[state.unloaded]


def caller_account(state: RequestState[Any], account: Mapping[str, int]) -> dict[str, int]:
    """Return what a request's caller may see of its account.

    Without a salt, its keys are those of all callers. A cause would then show that another one has
    sent the same prompt, even after its KV was erased. vLLM itself reports what it found cached.
    """
    is_private = bool(state.request.cache_salt) or state.lookup is None
    shown = Counter[str]()
    for name in ENTRIES:
        is_hidden = name in [*Cause] and not is_private
        shown[_UNDIVIDED if is_hidden else name] += account.get(name, 0)
    return dict(+shown)
