"""Per-request inputs to block keys besides the token ids; see `docs/reference/keys.md`."""

from __future__ import annotations

import operator
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, TooLargeError, shown
from kvorum.core.validation import check_count

_MAGIC: Final = b"kvorum.key-extras.v1\0"


@dataclass(frozen=True, slots=True)
class MediaHash:
    """An image or other input that placeholder tokens stand for.

    Attributes:
        offset: position of its first token in the prompt.
        length: number of its tokens, at least 1.
        digest: hash of its content and preprocessing.

    Raises:
        InvalidArgumentError: a field has the wrong type or is out of range.
    """

    offset: int
    length: int
    digest: str | bytes

    def __post_init__(self) -> None:
        object.__setattr__(self, "offset", _token_count(self.offset, 0, "extras.media.offset"))
        object.__setattr__(self, "length", _token_count(self.length, 1, "extras.media.length"))
        _to_bytes(self.digest, "extras.media.digest")


@dataclass(frozen=True, slots=True)
class KeyExtras:
    """What separates the KV of two requests with the same tokens. Text is hashed as UTF-8.

    Attributes:
        cache_salt: only requests with the same salt share blocks. Never shown or logged.
        adapter: identity of the request's adapter weights; changes every key.
        media: in any order. Each changes the keys from the block of its first token on. Items
            beyond the end of the prompt are ignored, so the same extras serve for any prefix.

    Raises:
        InvalidArgumentError: a value has the wrong type or is empty.
        TooLargeError: a value is too long, or there are too many media.
    """

    cache_salt: str | bytes | None = field(default=None, repr=False)
    adapter: str | bytes | None = None
    media: Sequence[MediaHash] = ()

    def __post_init__(self) -> None:
        self._request_records()
        if not isinstance(self.media, Sequence) or not all(
            isinstance(item, MediaHash) for item in self.media
        ):
            raise InvalidArgumentError(
                "extras.media has the wrong type",
                field="extras.media",
                limit="a sequence of MediaHash",
            )
        check_count(self.media, limits.MEDIA_ITEMS_MAX, "extras.media", low=0)
        object.__setattr__(self, "media", tuple(self.media))

    def suffixes(self, block_tokens: int) -> dict[int, bytes]:
        """Return the bytes to hash after a block's token ids, for each block index that has any."""
        first = self._request_records()
        records = {0: first} if first else {}
        for offset, length, digest in sorted(
            (item.offset, item.length, _to_bytes(item.digest, "extras.media.digest"))
            for item in self.media
        ):
            record = _record(b"m", struct.pack("<II", offset, length) + digest)
            records.setdefault(offset // block_tokens, []).append(record)
        return {index: _MAGIC + b"".join(found) for index, found in records.items()}

    def _request_records(self) -> list[bytes]:
        values = (b"s", self.cache_salt, "cache_salt"), (b"a", self.adapter, "adapter")
        return [
            _record(tag, _to_bytes(value, f"extras.{name}"))
            for tag, value, name in values
            if value is not None
        ]


def check_extras(extras: object) -> KeyExtras | None:
    """Normalize an `extras` argument: a bare str or bytes is the cache salt.

    Raises:
        InvalidArgumentError: it has another type, or is not a valid salt.
    """
    if extras is None or isinstance(extras, KeyExtras):
        return extras
    if isinstance(extras, str | bytes):
        return KeyExtras(cache_salt=extras)
    raise InvalidArgumentError(
        f"extras has type {type(extras).__name__}",
        field="extras",
        limit="KeyExtras, str, bytes or None",
    )


def _record(tag: bytes, value: bytes) -> bytes:
    return tag + struct.pack("<H", len(value)) + value


def _to_bytes(value: object, name: str) -> bytes:
    """Validate and encode a value. Errors never include it, because it may be a secret."""
    limit = f"1 to {limits.KEY_EXTRA_BYTES_MAX} bytes, as str or bytes"
    if isinstance(value, str):
        try:
            value = value.encode()
        except UnicodeEncodeError:
            raise InvalidArgumentError(f"{name} is not valid Unicode", field=name) from None
    if not isinstance(value, bytes):
        kind = type(value).__name__
        raise InvalidArgumentError(f"{name} has type {kind}", field=name, limit=limit)
    if not value:
        raise InvalidArgumentError(f"{name} is empty", field=name, limit=limit)
    if len(value) > limits.KEY_EXTRA_BYTES_MAX:
        raise TooLargeError(f"{name} has {len(value)} bytes", field=name, limit=limit)
    return value


def _token_count(value: int, low: int, name: str) -> int:
    try:
        number = operator.index(value)  # also accepts NumPy and torch integers
    except TypeError:
        number = -1
    if isinstance(value, bool) or not low <= number <= limits.PROMPT_TOKENS_MAX:
        limit = f"an integer from {low} to {limits.PROMPT_TOKENS_MAX}"
        raise InvalidArgumentError(f"{name} is {shown(value)}", field=name, limit=limit)
    return number
