"""Turns sections into token ids, by a tokenizer or by an estimate that needs no vocabulary."""

from __future__ import annotations

import re
from array import array
from collections.abc import Callable, Iterable, Sized
from pathlib import Path
from typing import Final, TypeVar

from kvorum.client.prompts.analysis.requests import PLACEHOLDER, PROMPT, Section
from kvorum.core.errors import InvalidArgumentError, install_hint, shown

TOKEN_BYTES: Final = 8
"""Token ids are packed into `bytes`, which are quick to join, slice and hash."""
MESSAGE_TOKENS: Final = 4
"""What a chat template adds to each message."""
MEDIA_TOKENS: Final = 576
"""An image or a file. The real number depends on the model and on the image's size."""

_MEMO_CHARS_MAX: Final = 8 << 20
_ENTRY_CHARS: Final = 100
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_TOKEN: Final = re.compile(
    r"""
    [ -/:-@\[-`{-~]? (?: [A-Z]?[a-z]{1,10} | [A-Z]{1,4} )  # a word, with one separator before it
    | [0-9]{1,3}
    | [\u4e00-\u62ff][\u4e00-\u9fff]  # these pairs give about 1.4 Han characters per token
    | [ ]? [\u00c0-\u06ff]{1,3}
    | [ ]? [!-/:-@\[-`{-~]{1,3} \n?
    | [ ]{1,16}
    | .
    """,
    re.VERBOSE | re.DOTALL,
)

ValueT = TypeVar("ValueT", bound=Sized)


class Memo(dict[str, ValueT]):
    """Caches a function of a text. It is emptied when its texts exceed a total length."""

    def __init__(self, function: Callable[[str], ValueT]) -> None:
        self._function = function
        self._chars = 0

    def __missing__(self, text: str) -> ValueT:
        if self._chars > _MEMO_CHARS_MAX:
            self.clear()
            self._chars = 0
        value = self[text] = self._function(text)
        # The placeholder of an image has more tokens than characters.
        self._chars += max(len(text), len(value) // TOKEN_BYTES) + _ENTRY_CHARS
        return value


class Encoder:
    """Encodes sections with the Hugging Face tokenizer of a name or path, or else by estimate.

    Raises:
        InvalidArgumentError: the tokenizer cannot be loaded.
    """

    def __init__(self, tokenizer: str | None = None) -> None:
        self._lines = Memo(lambda line: _pack(map(hash, _TOKEN.findall(line))))
        self._tokenize = self._estimate if tokenizer is None else _load(tokenizer)
        self._texts = Memo(self._encode_text)

    def encode(self, sections: Iterable[Section]) -> bytes:
        """Return the packed token ids of a prompt."""
        parts = []
        for role, _, text in sections:
            if role != PROMPT:
                parts.append(_pack((hash(role),)) * MESSAGE_TOKENS)
            parts.append(self._texts[text])
        return b"".join(parts)

    def _encode_text(self, text: str) -> bytes:
        first, *rest = PLACEHOLDER.split(text)
        parts = [self._tokenize(first)]
        for kind, name, after in zip(rest[::3], rest[1::3], rest[2::3], strict=True):
            parts.append(_pack((hash((kind, name)),)) * (MEDIA_TOKENS if kind == "media" else 1))
            if after:
                parts.append(self._tokenize(after))
        return b"".join(parts)

    def _estimate(self, text: str) -> bytes:
        return b"".join(map(self._lines.__getitem__, text.splitlines(keepends=True)))


def _pack(ids: Iterable[int]) -> bytes:
    return array("q", list(ids)).tobytes()


def _load(name: str) -> Callable[[str], bytes]:
    try:
        from tokenizers import Tokenizer  # noqa: PLC0415  # optional
    except ImportError:
        raise InvalidArgumentError(
            "the tokenizers package is not installed",
            field="tokenizer",
            hint=install_hint("prompts"),
        ) from None
    try:
        path = Path(name).expanduser()
        if path.exists() or path.suffix == ".json":
            tokenizer = Tokenizer.from_file(str(path / "tokenizer.json" if path.is_dir() else path))
        else:
            tokenizer = Tokenizer.from_pretrained(name)
    except Exception as error:  # the library raises the base class
        raise InvalidArgumentError(
            f"cannot load the tokenizer {shown(name)}: {error}",
            field="tokenizer",
            hint="give a Hugging Face model name, a model directory or a tokenizer.json",
        ) from error
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return lambda text: _pack(
        tokenizer.encode(_SURROGATE.sub("\ufffd", text), add_special_tokens=False).ids
    )
