"""Prompt templates that put their static text first, so that all requests share a prefix."""

from __future__ import annotations

import re
import string
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from kvorum.client.prompts.tokenization import PrefixTokenizer, special_tokens
from kvorum.client.types.results import Pinned
from kvorum.core.errors import InvalidArgumentError, shown

if TYPE_CHECKING:
    from kvorum.client.prompts.pins import PinnedPrefixes
    from kvorum.core.extras import KeyExtras

_PLACEHOLDER: Final = "KVORUM-DYNAMIC-TEXT"
_ZERO_WIDTH_SPACE: Final = "\u200b"


@dataclass(frozen=True, slots=True)
class Static:
    """Text that is equal in all requests. Braces have no meaning in it."""

    text: str


@dataclass(frozen=True, slots=True)
class Dynamic:
    """Text with `{name}` fields, as in `str.format`."""

    text: str


@dataclass(frozen=True, slots=True)
class RenderedPrompt:
    """A prompt as text and as token ids, of which the first `static_tokens` are shared."""

    text: str
    tokens: list[int]
    static_tokens: int

    @property
    def remainder(self) -> list[int]:
        """The token ids after the static prefix."""
        return self.tokens[self.static_tokens :]


class PromptTemplate:
    """Renders the static parts, then the dynamic ones, each in the given order.

    The static text is tokenized once. The template is immutable and thread-safe.

    Args:
        parts: the parts, which are joined without separators.
        tokenizer: a transformers tokenizer or a `tokenizers.Tokenizer`.
        chat: whether to apply the tokenizer's chat template, with the static parts as the system
            message and the dynamic ones as the user's.

    Attributes:
        fields: the names of the dynamic values.

    Raises:
        InvalidArgumentError: a part is malformed, or the tokenizer is not supported.
    """

    def __init__(
        self,
        parts: Iterable[Static | Dynamic],
        tokenizer: Any,  # noqa: ANN401  # the libraries are optional
        *,
        chat: bool = False,
    ) -> None:
        parts = list(parts)
        for part in parts:
            if not isinstance(part, Static | Dynamic) or not isinstance(part.text, str):
                raise InvalidArgumentError(
                    f"invalid part {shown(part)}", field="parts", limit="Static or Dynamic text"
                )
        static = "".join(part.text for part in parts if isinstance(part, Static))
        self._dynamic = "".join(part.text for part in parts if isinstance(part, Dynamic))
        self.fields = _field_names(self._dynamic)
        specials = "|".join(map(re.escape, special_tokens(tokenizer))) or "(?!)"
        self._specials = re.compile(f"(?=({specials}))(.)", re.DOTALL)  # finds overlapping ones too
        self._is_chat = chat
        self._head, self._tail = _chat_frame(tokenizer, static) if chat else (static, "")
        self._tokenizer = PrefixTokenizer(tokenizer, self._head, add_special_tokens=not chat)

    @property
    def static_tokens(self) -> list[int]:
        """The token ids that rendered prompts start with."""
        return list(self._tokenizer.stable_tokens)

    def render(self, /, **values: object) -> RenderedPrompt:
        """Return the prompt for these values; raises `InvalidArgumentError` if one is missing."""
        return self.render_batch([values])[0]

    def render_batch(self, batch: Iterable[Mapping[str, object]]) -> list[RenderedPrompt]:
        """Render several prompts, tokenizing them in parallel."""
        texts = [self._format(values) for values in batch]
        return [
            RenderedPrompt(self._head + text, tokens, static_tokens)
            for text, (tokens, static_tokens) in zip(
                texts, self._tokenizer.encode(texts), strict=True
            )
        ]

    def pin(
        self,
        pins: PinnedPrefixes,
        name: str,
        *,
        prefill: Callable[[list[int]], object] | None = None,
        extras: KeyExtras | str | bytes | None = None,
    ) -> Pinned:
        """Prefill and pin the static prefix; see `PinnedPrefixes.pin`."""
        return pins.pin(name, self.static_tokens, prefill=prefill, extras=extras)

    def _format(self, values: Mapping[str, object]) -> str:
        if missing := self.fields - values.keys():
            raise InvalidArgumentError(
                f"missing values: {', '.join(sorted(missing))}", field="values"
            )
        try:
            text = _fill(self._dynamic, values, self._specials)
            text.encode()
        except (TypeError, ValueError) as error:
            raise InvalidArgumentError(
                f"cannot format the values: {error}", field="values"
            ) from None
        return text.strip() + self._tail if self._is_chat else text


def _fill(text: str, values: Mapping[str, object], specials: re.Pattern[str]) -> str:
    """Format a text, and break each special token that a value contributes to."""
    formatter, filled, spans = string.Formatter(), "", []
    for literal, name, spec, conversion in formatter.parse(text):
        filled += literal
        if name is not None:
            value = format(formatter.convert_field(values[name], conversion), spec or "")
            spans.append((len(filled), len(filled) + len(value)))
            filled += value

    def escape(match: re.Match[str]) -> str:
        start, end = match.span(1)
        is_from_value = any(max(start, begin) < min(end, stop) for begin, stop in spans)
        return match[2] + _ZERO_WIDTH_SPACE * is_from_value

    return specials.sub(escape, filled)


def _field_names(text: str) -> frozenset[str]:
    hint = "use {name} for a value, and {{ or }} for a brace"
    try:
        fields = [field[1:3] for field in string.Formatter().parse(text) if field[1] is not None]
    except ValueError as error:
        raise InvalidArgumentError(
            f"invalid dynamic text: {error}", field="parts", hint=hint
        ) from None
    for name, spec in fields:
        if not name or not name.isidentifier() or "{" in (spec or ""):
            raise InvalidArgumentError(f"invalid field {shown(name)}", field="parts", hint=hint)
    return frozenset(str(name) for name, _ in fields)


def _chat_frame(tokenizer: Any, system: str) -> tuple[str, str]:  # noqa: ANN401  # optional library
    """Return the text before and after the user's message."""
    if not getattr(tokenizer, "chat_template", None):
        raise InvalidArgumentError("the tokenizer has no chat template", field="chat")
    messages = [{"role": "system", "content": system}, {"role": "user", "content": _PLACEHOLDER}]
    text: str = tokenizer.apply_chat_template(
        messages if system else messages[1:], tokenize=False, add_generation_prompt=True
    )
    head, found, tail = text.rpartition(_PLACEHOLDER)
    if not found:
        raise InvalidArgumentError("the chat template omits the user's message", field="chat")
    return head, tail
