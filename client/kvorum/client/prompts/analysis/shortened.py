"""Recognises prompts that LiteLLM has shortened before it logged them.

Two prompts that look equal may differ in the removed text. So a prompt is compared only up to the
first marker, and the rest counts as a miss.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

IMAGE_MARKER: Final = "[base64_data truncated: "

_MARKER: Final = re.compile(
    r"(?P<skipped>(?:\.\.\. ?)?\(litellm_truncated (?:skipped )?(?P<chars>\d{1,12}) chars"
    r"(?:\. [^\n]{0,400}?\) \.\.\.|\)(?: \.\.\.)?)?)"
    r"|(?P<truncated>(?:\.\.\. ?)?truncated by litellm(?:, this logger does not [a-z ]+|\W*$))"
    r"|(?P<redacted>^redacted[- ]by[- ]litellm(?:\. 'litellm.*)?$)"
    r"|(?P<image>\[base64_data truncated: )",
    re.MULTILINE,
)
_CHARS_PER_TOKEN: Final = 4

KINDS: Final = {
    "skipped": (
        "LiteLLM removed the middle of long texts",
        "Raise MAX_STRING_LENGTH_PROMPT_IN_DB in LiteLLM's environment above the longest message.",
    ),
    "truncated": (
        "LiteLLM's logger cut off the messages",
        "That logger's limit is fixed; export the spend logs, with store_prompts_in_spend_logs.",
    ),
    "redacted": (
        "LiteLLM redacted the text",
        "Set turn_off_message_logging to false in LiteLLM.",
    ),
    "image": (
        "LiteLLM replaced images or files by their size",
        "Set MAX_BASE64_LENGTH_FOR_LOGGING to 0 in LiteLLM's environment.",
    ),
    "last_turn": (
        "LiteLLM kept only the last message",
        "Remove spend_logs_prompt_storage from LiteLLM's general_settings.",
    ),
}
"""What happened to a prompt, and how to avoid it."""


class Cut(NamedTuple):
    """The end of a prompt that cannot be compared.

    Attributes:
        kind: a key of `KINDS`.
        tokens: an estimate of its length.
        prompt_tokens: the length of the whole prompt by the log, or 0.
    """

    kind: str
    tokens: int
    prompt_tokens: int


def find_marker(text: str) -> re.Match[str] | None:
    """Return the first marker in a text. Its `lastgroup` is a key of `KINDS`."""
    # Most texts have none, and these searches are many times quicker than the pattern.
    if "litellm" not in text and IMAGE_MARKER not in text:
        return None
    return _MARKER.search(text)


def without_markers(text: str) -> str:
    """Return what is left of the original text."""
    return _MARKER.sub("", text) if find_marker(text) else text


def original_tokens(text: str) -> int:
    """Estimate the tokens that a text had before it was shortened."""
    skipped = sum(int(found["chars"] or 0) for found in _MARKER.finditer(text))
    return (len(without_markers(text)) + skipped) // _CHARS_PER_TOKEN
