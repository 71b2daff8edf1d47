"""Names and decoding of the records that the prompt layer stores."""

from __future__ import annotations

import base64
import hashlib
from numbers import Integral
from typing import TypeAlias, TypeVar
from uuid import UUID

import msgspec

from kvorum.core.errors import ChecksumError, InvalidArgumentError, shown

T = TypeVar("T")
Id: TypeAlias = str | int | UUID


def decode_record(data: bytes, kind: type[T]) -> T:
    """Decode MessagePack, or raise `ChecksumError`."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except msgspec.DecodeError as error:
        raise ChecksumError(f"malformed record: {error}") from None


def short_name(digest: bytes, chars: int = 22) -> str:
    """Return the first `chars` characters of a digest in URL-safe base64."""
    return base64.urlsafe_b64encode(digest[:32]).decode()[:chars]


def identifier(value: object) -> object:
    """Return an integer or a UUID as text, so that both spellings name the same user."""
    return str(value) if isinstance(value, Integral | UUID) else value


def hashed_name(value: object, field: str) -> str:
    """Return a fixed-length name for an identifier; raises `InvalidArgumentError`."""
    text = identifier(value)
    if not isinstance(text, str) or not text:
        raise InvalidArgumentError(
            f"{field} is {shown(text)}",
            field=field,
            limit="a non-empty string, an integer or a UUID",
        )
    return short_name(hashlib.sha256(text.encode(errors="surrogatepass")).digest())
