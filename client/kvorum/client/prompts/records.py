"""Names and decoding of the records that the prompt layer stores."""

from __future__ import annotations

import base64
import hashlib
from typing import TypeVar

import msgspec

from kvorum.core.errors import ChecksumError, InvalidArgumentError, shown

T = TypeVar("T")


def decode_record(data: bytes, kind: type[T]) -> T:
    """Decode MessagePack, or raise `ChecksumError`."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except msgspec.DecodeError as error:
        raise ChecksumError(f"malformed record: {error}") from None


def short_name(digest: bytes, chars: int = 22) -> str:
    """Return the first `chars` characters of a digest in URL-safe base64."""
    return base64.urlsafe_b64encode(digest[:32]).decode()[:chars]


def hashed_name(text: object, field: str) -> str:
    """Return a fixed-length name for a user's identifier; raises `InvalidArgumentError`."""
    if not isinstance(text, str) or not text:
        raise InvalidArgumentError(
            f"{field} is {shown(text)}", field=field, limit="a non-empty string"
        )
    return short_name(hashlib.sha256(text.encode(errors="surrogatepass")).digest())
