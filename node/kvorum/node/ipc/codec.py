"""Serialisation and framing of IPC messages. Both processes always run the same release.

Bodies are MessagePack. msgspec handles plain dataclasses; `Codec` adds tags for unions that it
cannot distinguish, and encodes `KvorumError`. Messages contain only data, never code references.
A frame has a 13-byte little-endian header: body length (u32), `MessageKind` or request type number
(u8), and request id (u64, 0 for none).
"""

from __future__ import annotations

import collections.abc
import socket
import sys
import types
import typing
from collections.abc import Callable, Iterator, Sequence
from dataclasses import is_dataclass
from functools import partial
from struct import Struct
from typing import Any, Final, NamedTuple, TypeAlias, get_args, get_origin

import msgspec

from kvorum.core.errors import ERROR_BY_CODE, ErrorCode, InternalError, KvorumError, TooLargeError

_Convert: TypeAlias = "Callable[[Any], Any]"

_NONE: Final = type(None)
_UNIONS: Final = (typing.Union, types.UnionType)
_LISTS: Final = (list, collections.abc.Sequence)
_HEAD: Final = Struct("<IBQ")

BODY_BYTES_MAX: Final = 64 << 20
"""Largest message; must fit the metadata of a 1,024-part write received over gRPC."""


class _Coder(NamedTuple):
    """Converts a value to and from a form that msgspec supports; `native` if none is needed."""

    plain: _Convert
    value: _Convert
    native: bool = False


class Codec:
    """Encodes and decodes values of one type; raises `TypeError` for an unsupported type."""

    def __init__(self, kind: object) -> None:
        self._coder = _coder(kind)
        # Native types decode in one step.
        self._native = msgspec.msgpack.Decoder(kind) if self._coder.native else None

    def encode(self, value: object) -> bytes:
        """Serialise `value`."""
        return msgspec.msgpack.encode(value if self._native else self._coder.plain(value))

    def decode(self, data: bytes | memoryview) -> Any:  # noqa: ANN401  # the codec's type
        """Deserialise `data`; raise `InternalError` if it is malformed."""
        try:
            if self._native is not None:
                return self._native.decode(data)
            return self._coder.value(msgspec.msgpack.decode(data))
        except (msgspec.DecodeError, LookupError, TypeError, ValueError) as error:
            raise InternalError(f"cannot decode IPC message: {error}") from error


def reply_type(request: type) -> object:
    """Return the `ReplyT` of an `Event[ReplyT]` subclass."""
    (reply,) = get_args(vars(request)["__orig_bases__"][0])
    holder = types.SimpleNamespace(__annotations__={"reply": reply})
    return typing.get_type_hints(holder, vars(sys.modules[request.__module__]))["reply"]


def _coder(kind: object) -> _Coder:
    origin, args = get_origin(kind), get_args(kind)
    if kind is KvorumError:
        return _Coder(_plain_error, _error)
    if origin in _UNIONS:
        return _union(kind, args)
    if origin in _LISTS or (origin is tuple and args[1:] == (Ellipsis,)):
        return _items(kind, args[0], tuple if origin is tuple else list)
    if origin is tuple:
        return _fields(kind, args, lambda *values: values)
    if isinstance(kind, type) and (is_dataclass(kind) or hasattr(kind, "_fields")):
        hints = typing.get_type_hints(kind)
        return _fields(kind, tuple(hints.values()), kind, tuple(hints))
    return _native(kind)


def _native(kind: object) -> _Coder:
    return _Coder(_same, partial(msgspec.convert, type=kind), native=True)


def _same(value: object) -> object:
    return value


def _items(kind: object, item: object, build: Callable[[Any], object]) -> _Coder:
    coder = _coder(item)
    if coder.native:
        return _native(kind)
    plain, value = coder.plain, coder.value
    return _Coder(
        lambda values: [plain(one) for one in values],
        lambda plains: build([value(one) for one in plains]),
    )


def _fields(
    kind: object,
    types_: Sequence[object],
    build: Callable[..., object],
    names: Sequence[str] = (),
) -> _Coder:
    coders = [_coder(one) for one in types_]
    if all(coder.native for coder in coders):
        return _native(kind)

    def plain(value: Any) -> list[object]:  # noqa: ANN401  # of `kind`
        values = [getattr(value, name) for name in names] if names else value
        return [coder.plain(one) for coder, one in zip(coders, values, strict=True)]

    def value(plains: Sequence[object]) -> object:
        return build(*[coder.value(one) for coder, one in zip(coders, plains, strict=True)])

    return _Coder(plain, value)


def _union(kind: object, args: Sequence[object]) -> _Coder:
    """Tag each value with the index of its alternative, unless the union is a plain optional."""
    coders = [_coder(one) for one in args]
    if all(coder.native for coder in coders) and _is_distinguishable(kind):
        return _native(kind)
    some = [coder for one, coder in zip(args, coders, strict=True) if one is not _NONE]
    if len(some) == 1:
        plain, value = some[0].plain, some[0].value
        return _Coder(
            lambda one: None if one is None else plain(one),
            lambda one: None if one is None else value(one),
        )
    classes = [get_origin(one) or one for one in args]
    known: dict[type, int] = {}

    def tagged(one: object) -> tuple[int, object]:
        number = known.get(type(one))
        if number is None:
            number = next(n for n, c in enumerate(classes) if isinstance(one, c))  # type: ignore[arg-type]  # all are classes
            known[type(one)] = number
        return number, coders[number].plain(one)

    return _Coder(tagged, lambda pair: coders[pair[0]].value(pair[1]))


def _is_distinguishable(kind: object) -> bool:
    """Return whether msgspec can distinguish a union's alternatives without a tag."""
    try:
        msgspec.msgpack.Decoder(kind)
    except TypeError:
        return False
    return True


def _plain_error(error: KvorumError) -> tuple[object, ...]:
    return (
        error.code.value,
        error.message,
        error.field,
        error.limit,
        error.hint,
        error.retry_after_s,
    )


def _error(plain: Sequence[Any]) -> KvorumError:
    code, message, field, limit, hint, retry_after_s = plain
    known = ERROR_BY_CODE[ErrorCode(code)]
    return known(message, field=field, limit=limit, hint=hint, retry_after_s=retry_after_s)


ERROR: Final = Codec(KvorumError)
"""The codec of error replies."""


def frame(kind: int, identity: int, body: bytes) -> bytes:
    """Prefix a body with its header; raise `TooLargeError` above `BODY_BYTES_MAX`."""
    if len(body) > BODY_BYTES_MAX:
        raise TooLargeError(
            f"IPC message is too large: {len(body)} bytes",
            field="request",
            limit=f"{BODY_BYTES_MAX} bytes",
        )
    return _HEAD.pack(len(body), kind, identity) + body


def receive_frame(connection: socket.socket) -> tuple[int, int, bytes]:
    """Block for one message and return (kind, request id, body).

    Raises:
        EOFError: the connection closed.
        InternalError: the declared length is too large.
        OSError: the connection failed or timed out.
    """
    size, kind, identity = _HEAD.unpack(_receive(connection, _HEAD.size))
    if size > BODY_BYTES_MAX:
        raise InternalError(f"IPC message declares {size} bytes, more than {BODY_BYTES_MAX}")
    return kind, identity, _receive(connection, size)


def _receive(connection: socket.socket, size: int) -> bytes:
    data = bytearray()
    while len(data) < size:
        piece = connection.recv(size - len(data))
        if not piece:
            raise EOFError("IPC connection closed")
        data += piece
    return bytes(data)


class FrameReader:
    """Splits a byte stream into messages."""

    def __init__(self) -> None:
        self._pending = bytearray()
        self._needed = 0

    def take(self, data: bytes) -> Iterator[tuple[int, int, bytes]]:
        """Add bytes and yield each complete (kind, request id, body); see `receive_frame`."""
        if self._pending:
            self._pending += data
            if len(self._pending) < self._needed:
                return  # avoid copying a large message once per chunk
            data = bytes(self._pending)
            self._pending.clear()
        start, end = 0, len(data)
        self._needed = 0
        while end - start >= _HEAD.size:
            size, kind, identity = _HEAD.unpack_from(data, start)
            if size > BODY_BYTES_MAX:
                raise InternalError(
                    f"IPC message declares {size} bytes, more than {BODY_BYTES_MAX}"
                )
            stop = start + _HEAD.size + size
            if stop > end:
                self._needed = stop - start
                break
            yield kind, identity, data[start + _HEAD.size : stop]
            start = stop
        self._pending += data[start:]
