"""Serialization of errors on the bulk plane, with the fields of `kvorum.v1.ErrorDetail`."""

from __future__ import annotations

import struct
from typing import Final

from kvorum.core.errors import (
    ERROR_BY_CODE,
    ErrorCode,
    InternalError,
    InvalidArgumentError,
    KvorumError,
)
from kvorum.wire.frames.header import Octets, check_length

MESSAGE_BYTES_MAX: Final = 1_024
FIELD_BYTES_MAX: Final = 256
RETRY_AFTER_MS_MAX: Final = 2**32 - 1

# The released frame has no field for a hint, so the hint follows the message.
_HINT_SEPARATOR: Final = "; hint: "
_FIXED: Final = struct.Struct("<HHIHHHH")
_CLASSES: Final = {int(code): cls for code, cls in ERROR_BY_CODE.items()}


def pack_error(error: KvorumError) -> bytes:
    """Return the body of an ERROR frame; long texts are truncated."""
    message = error.message + _HINT_SEPARATOR + error.hint if error.hint else error.message
    texts = (
        cut(message, MESSAGE_BYTES_MAX),
        cut(error.field, FIELD_BYTES_MAX),
        cut(error.limit, FIELD_BYTES_MAX),
    )
    retry_after_ms = round(min(max(0.0, error.retry_after_s or 0.0) * 1000, RETRY_AFTER_MS_MAX))
    sizes = map(len, texts)
    fixed = _FIXED.pack(int(error.code), int(error.retryable), retry_after_ms, *sizes, 0)
    return b"".join((fixed, *texts))


def parse_error(body: Octets) -> KvorumError:
    """Parse the body of an ERROR frame; an unknown code becomes `InternalError`.

    Raises:
        InvalidArgumentError: the body is malformed.
    """
    error, end = parse_error_at(body, 0)
    check_length(body, end)
    return error


def parse_error_at(body: Octets, start: int) -> tuple[KvorumError, int]:
    """Return the error at `start` and the offset after it.

    Raises:
        InvalidArgumentError: it is malformed.
    """
    if start + _FIXED.size > len(body):
        raise InvalidArgumentError(
            f"truncated error: {len(body) - start} bytes",
            field="body",
            limit=f"at least {_FIXED.size} bytes",
        )
    code, _, retry_after_ms, *sizes, _ = _FIXED.unpack_from(body, start)
    at = start + _FIXED.size
    texts = []
    for size, size_max in zip(
        sizes, (MESSAGE_BYTES_MAX, FIELD_BYTES_MAX, FIELD_BYTES_MAX), strict=True
    ):
        if size > size_max or at + size > len(body):
            raise InvalidArgumentError(
                f"error text of {size} bytes is too long or truncated",
                field="body",
                limit=f"{size_max} bytes",
            )
        texts.append(bytes(body[at : at + size]).decode(errors="replace"))
        at += size
    message, field, limit = texts
    message, _, hint = message.partition(_HINT_SEPARATOR)
    cls = _CLASSES.get(code, InternalError)
    retry_after_s = retry_after_ms / 1000 if retry_after_ms else None
    return cls(message, field=field, limit=limit, hint=hint, retry_after_s=retry_after_s), at


def bare(code: ErrorCode) -> KvorumError:
    """Return an error with only a code, for responses that have no room for more details."""
    return ERROR_BY_CODE[code]("see the other items' errors")


def cut(text: str, bytes_max: int) -> bytes:
    """Truncate `text` to `bytes_max` bytes of UTF-8 at a character boundary."""
    data = text.encode(errors="replace")
    if len(data) <= bytes_max:
        return data
    return data[:bytes_max].decode(errors="ignore").encode()
