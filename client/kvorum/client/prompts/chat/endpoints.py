"""What each of vLLM's HTTP endpoints passes on to its engine, in every supported release.

An endpoint that is not listed may compute KV, and is taken to pass on nothing. Of vLLM's own:

- those for audio take a form, without a salt;
- `/cohere/v2/chat` takes neither a salt nor `vllm_xargs`;
- `/generative_scoring` drops the salt in 0.31, and `/v2/embed` also in 0.32.
"""

from __future__ import annotations

import re
from typing import Final

from kvorum.core.errors import InvalidArgumentError, shown

CHAT: Final = "/chat/completions"
TOKENS: Final = "/inference/v1/generate"
_GENERATING: Final = (
    "/chat/completions/batch",
    "/completions",
    "/render",  # its response is a request to `TOKENS`
    "/responses",
    "/v1/messages",
    TOKENS,
)
"""Ends of the paths that take a salt, and parameters for the connector."""
_ONLY_SALTED: Final = (
    "/classify",
    "/decisions",
    "/embeddings",
    "/invocations",  # the server decides whether `messages` are a chat or an input to embed
    "/pooling",
    "/rerank",
    "/score",
    "/systemone",
)
_WITHOUT_KV: Final = (
    "/cancel",
    "/count_tokens",
    "/derender",
    "/detokenize",
    "/files",
    "/input_tokens",
    "/load_lora_adapter",
    "/ping",
    "/reset_prefix_cache",
    "/tokenize",
    "/unload_lora_adapter",
)
_NOT_VLLM: Final = re.compile(
    "/(audio/speech|conversations|fine_tuning|images|moderations|uploads|vector_stores|videos)(/|$)"
)
"""OpenAI's APIs that vLLM does not serve. A gateway may, and their requests may name a user."""


def takes_params(path: str) -> bool:
    """Return whether the connector gets a request's parameters, unless it is a beam search."""
    return ends_with(path, *_GENERATING)


def takes_salt(path: str) -> bool:
    """Return whether the engine gets a request's `cache_salt`."""
    return ends_with(path, *_GENERATING, *_ONLY_SALTED)


def may_save(path: str) -> bool:
    """Return whether a POST request to a path may make the connector save KV."""
    if takes_salt(path):
        return True
    return not (ends_with(path, *_WITHOUT_KV) or _NOT_VLLM.search(path))


def needs_salt(path: str) -> bool:
    """Return whether a team's POST request to a path needs a salt.

    Raises:
        InvalidArgumentError: it may compute KV, and is not known to take a salt.
    """
    if not (takes_salt(path) or ends_with(path, *_WITHOUT_KV)):
        raise unsalted_error(shown(path))
    return takes_salt(path)


def ends_with(path: str, *ends: str) -> bool:
    """Return whether a path is one of some endpoints, under any prefix."""
    return ("/" + path.strip("/")).endswith(ends)


def unsalted_error(
    what: str, hint: str = "use the unwrapped client if teams may share it"
) -> InvalidArgumentError:
    """Return the error for a request that could share KV with other teams."""
    return InvalidArgumentError(
        f"Kvorum cannot send a team's salt with {what}", field="team", hint=hint
    )
