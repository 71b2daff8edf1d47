"""Codec: events and replies as bytes, and back. Both ends are one release, so names travel as is.

msgspec reads and writes dataclasses of plain fields by itself. What it cannot tell apart are the
alternatives of a union, such as `ReadGrant | Miss`, and it knows no exceptions. A `Shape`, made of
a reply's type once, puts the number of the alternative before it, and the fields of a
`KvorumError` in its place. Nothing but data travels: no byte of a message names code to be run.

Framing: messages on a stream of bytes: 13 bytes of head, then the body.

The head is the body's length (u32), what the message is (u8: `Answer`, or a request's number) and
which request it belongs to (u64, 0 for none), little-endian.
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

_Turn: TypeAlias = "Callable[[Any], Any]"

_NONE: Final = type(None)
_UNIONS: Final = (typing.Union, types.UnionType)
_LISTS: Final = (list, collections.abc.Sequence)
_HEAD: Final = Struct("<IBQ")

BODY_BYTES_MAX: Final = 64 << 20
"""The largest message. The largest that can come from a caller is 1,024 parts of a store, each
described by as much as fits in a gRPC message of 8 MiB."""


class _Coder(NamedTuple):
    """Turns a value to what msgspec can encode, and back.

    `native` says that msgspec needs no such help with the type.
    """

    plain: _Turn
    value: _Turn
    native: bool = False


class Shape:
    """How values of one type travel.

    Args:
        kind: the type.

    Raises:
        TypeError: msgspec cannot carry it.
    """

    def __init__(self, kind: object) -> None:
        self._coder = _coder(kind)
        # In one go, without a plain value in between.
        self._native = msgspec.msgpack.Decoder(kind) if self._coder.native else None

    def encode(self, value: object) -> bytes:
        """Return `value`, of this shape's type, as bytes."""
        return msgspec.msgpack.encode(value if self._native else self._coder.plain(value))

    def decode(self, data: bytes | memoryview) -> Any:  # noqa: ANN401  # a value of the shape's type
        """Return the value that `data` holds.

        Raises:
            InternalError: it holds no value of this shape's type.
        """
        try:
            if self._native is not None:
                return self._native.decode(data)
            return self._coder.value(msgspec.msgpack.decode(data))
        except (msgspec.DecodeError, LookupError, TypeError, ValueError) as error:
            raise InternalError(f"a message of the port cannot be read: {error}") from error


def reply_type(request: type) -> object:
    """Return the type of the replies to a class of events: the `ReplyT` of its `Event[ReplyT]`."""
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
    """Put the number of the alternative before it, unless there is but one beside None."""
    coders = [_coder(one) for one in args]
    if all(coder.native for coder in coders) and _is_told_apart(kind):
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
            number = next(n for n, c in enumerate(classes) if isinstance(one, c))  # type: ignore[arg-type]  # classes all
            known[type(one)] = number
        return number, coders[number].plain(one)

    return _Coder(tagged, lambda pair: coders[pair[0]].value(pair[1]))


def _is_told_apart(kind: object) -> bool:
    """Return whether msgspec can tell a union's alternatives apart by how they look."""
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


ERROR: Final = Shape(KvorumError)
"""How an error that a request is answered with travels."""


def frame(kind: int, identity: int, body: bytes) -> bytes:
    """Return a message as it travels.

    Raises:
        TooLargeError: the body is over `BODY_BYTES_MAX`.
    """
    if len(body) > BODY_BYTES_MAX:
        raise TooLargeError(
            f"a message of the port has {len(body)} bytes",
            field="request",
            limit=f"{BODY_BYTES_MAX} bytes",
        )
    return _HEAD.pack(len(body), kind, identity) + body


def receive_frame(connection: socket.socket) -> tuple[int, int, bytes]:
    """Wait for one message, and return it: (kind, request, body).

    Raises:
        EOFError: the connection ends.
        InternalError: the message claims to be larger than any is.
        OSError: the connection breaks, or its timeout passes.
    """
    size, kind, identity = _HEAD.unpack(_receive(connection, _HEAD.size))
    if size > BODY_BYTES_MAX:
        raise InternalError(f"a message of the port claims {size} bytes")
    return kind, identity, _receive(connection, size)


def _receive(connection: socket.socket, size: int) -> bytes:
    data = bytearray()
    while len(data) < size:
        piece = connection.recv(size - len(data))
        if not piece:
            raise EOFError("the connection ended")
        data += piece
    return bytes(data)


class Inbox:
    """Puts messages together from the pieces in which a stream delivers them."""

    def __init__(self) -> None:
        self._pending = bytearray()
        self._needed = 0

    def take(self, data: bytes) -> Iterator[tuple[int, int, bytes]]:
        """Take the next bytes; return the messages that are whole now: (kind, request, body).

        Raises:
            InternalError: a message claims to be larger than any is.
        """
        if self._pending:
            self._pending += data
            if len(self._pending) < self._needed:
                return  # a large message is put together once, not with each of its pieces
            data = bytes(self._pending)
            self._pending.clear()
        start, end = 0, len(data)
        self._needed = 0
        while end - start >= _HEAD.size:
            size, kind, identity = _HEAD.unpack_from(data, start)
            if size > BODY_BYTES_MAX:
                raise InternalError(f"a message of the port claims {size} bytes")
            stop = start + _HEAD.size + size
            if stop > end:
                self._needed = stop - start
                break
            yield kind, identity, data[start + _HEAD.size : stop]
            start = stop
        self._pending += data[start:]
