"""Tokenizes texts that share a long prefix, with the same result as tokenizing each whole.

Tokens can span the end of the prefix, so each text is tokenized with an overlap of the prefix, and
spliced where both tokenizations agree. If they do not agree, the whole text is tokenized.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Protocol

from kvorum.core.errors import InvalidArgumentError

_OVERLAP_TOKENS: Final = 48
_ANCHOR: Final = slice(16, 32)
"""The tokens of the overlap that must agree. Those before and after depend on where it is cut."""
_CONTINUATIONS: Final = ("", "a", " a", "1", ".", " ", "\n", "\n\n")


class _Encoding(Protocol):
    ids: list[int]
    offsets: list[tuple[int, int]]


def common_prefix(first: Sequence[object], second: Sequence[object]) -> int:
    """Return how many leading items are equal."""
    pairs = enumerate(zip(first, second, strict=False))
    return next((at for at, (a, b) in pairs if a != b), min(len(first), len(second)))


def special_tokens(tokenizer: Any) -> list[str]:  # noqa: ANN401  # the libraries are optional
    """Return the texts of a tokenizer's special tokens, or raise if it is not supported."""
    backend = getattr(tokenizer, "backend_tokenizer", tokenizer)
    if not hasattr(backend, "get_added_tokens_decoder"):
        raise InvalidArgumentError(
            f"tokenizer has type {type(tokenizer).__name__}",
            field="tokenizer",
            limit="a fast transformers tokenizer or a tokenizers.Tokenizer",
        )
    if backend is tokenizer and (backend.truncation or backend.padding):
        raise InvalidArgumentError(
            "the tokenizer truncates or pads",
            field="tokenizer",
            hint="call no_truncation() and no_padding()",
        )
    return [one.content for one in backend.get_added_tokens_decoder().values() if one.special]


class PrefixTokenizer:
    """Tokenizes continuations of `prefix`.

    Attributes:
        stable_tokens: the prefix's token ids, without the last ones if a continuation changes them.
    """

    def __init__(self, tokenizer: Any, prefix: str, *, add_special_tokens: bool) -> None:  # noqa: ANN401  # optional library
        self._tokenizer = tokenizer
        self._prefix = prefix
        self._add_special_tokens = add_special_tokens
        (whole,) = self._encode([prefix])
        self._ids, offsets = whole.ids, whole.offsets
        start = max(len(offsets) - _OVERLAP_TOKENS, 0)
        cut = offsets[start][0] if start else 0
        self._overlap = prefix[cut:]
        self._splice_at = start + _ANCHOR.start
        self._anchor = [
            (token, (begin - cut, end - cut))
            for token, (begin, end) in zip(self._ids[start:], offsets[start:], strict=True)
        ][_ANCHOR]
        stable = min(common_prefix(self._ids, one) for one in self._continue(_CONTINUATIONS))
        self.stable_tokens = self._ids[:stable]

    def encode(self, texts: Sequence[str]) -> list[tuple[list[int], int]]:
        """Return the ids of the prefix with each text, and how many are `stable_tokens`."""
        stable = self.stable_tokens
        return [
            (ids, len(stable) if ids[: len(stable)] == stable else common_prefix(ids, stable))
            for ids in self._continue(texts)
        ]

    def _continue(self, texts: Sequence[str]) -> list[list[int]]:
        encodings = self._encode([self._overlap + text for text in texts]) if texts else []
        if self._overlap == self._prefix:
            return [encoding.ids for encoding in encodings]
        return [
            self._splice(encoding) or self._encode([self._prefix + text])[0].ids
            for text, encoding in zip(texts, encodings, strict=True)
        ]

    def _splice(self, encoding: _Encoding) -> list[int] | None:
        ids = encoding.ids
        head = list(zip(ids[:_OVERLAP_TOKENS], encoding.offsets, strict=False))
        for at in range(len(head)):
            if head[at : at + len(self._anchor)] == self._anchor:
                return self._ids[: self._splice_at] + ids[at:]
        return None

    def _encode(self, texts: list[str]) -> Sequence[_Encoding]:
        # The transformers wrapper resets truncation and padding that other callers left enabled.
        tokenizer, add = self._tokenizer, self._add_special_tokens
        encodings: Sequence[_Encoding] = (
            tokenizer(texts, add_special_tokens=add).encodings
            if hasattr(tokenizer, "backend_tokenizer")
            else tokenizer.encode_batch(texts, add_special_tokens=add)
        )
        return encodings
