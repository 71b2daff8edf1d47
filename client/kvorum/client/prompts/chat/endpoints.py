"""Which of vLLM's HTTP endpoints take a salt. A team's request to an unknown one is refused."""

from __future__ import annotations

from typing import Final

from kvorum.core.errors import InvalidArgumentError, shown

CHAT: Final = "/chat/completions"
GENERATING: Final = ("/completions", "/responses", "/v1/messages")
"""Ends of the paths that also take parameters for the connector."""
_SALTED: Final = (
    *GENERATING,
    "/chat/completions/batch",
    "/classify",
    "/decisions",
    "/embeddings",
    "/generative_scoring",
    "/inference/v1/generate",
    "/invocations",
    "/pooling",
    "/render",
    "/rerank",
    "/score",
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


def needs_salt(path: str) -> bool:
    """Return whether a team's POST request to a path needs a salt.

    Raises:
        InvalidArgumentError: it may compute KV, and is not known to take a salt.
    """
    path = "/" + path.strip("/")
    if not path.endswith(_SALTED + _WITHOUT_KV):
        raise unsalted_error(shown(path))
    return path.endswith(_SALTED)


def unsalted_error(
    what: str, hint: str = "use the unwrapped client if teams may share it"
) -> InvalidArgumentError:
    """Return the error for a request that could share KV with other teams."""
    return InvalidArgumentError(
        f"Kvorum cannot send a team's salt with {what}", field="team", hint=hint
    )
