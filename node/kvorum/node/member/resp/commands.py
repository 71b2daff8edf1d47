"""Translates the commands on keys into operations, and their results into replies. Pure.

Arguments are checked in the same order as in Redis 7, and errors have the same text.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from kvorum.core.errors import KvorumError
from kvorum.core.keys import slot_of
from kvorum.node.member.resp.buffers import SMALL_BYTES_MAX
from kvorum.node.member.resp.operations import (
    KEY_BYTES_MAX,
    NO_EXPIRY,
    Action,
    Operation,
    Option,
    Result,
    block_key,
)
from kvorum.node.member.resp.protocol import (
    INTEGER_END,
    ArrayStart,
    Bulk,
    Chunks,
    CommandError,
    Reply,
    Request,
    integer,
    quoted,
)

PATTERN_BYTES_MAX: Final = 1 << 10
"""A pattern of SCAN or CONFIG GET."""

SYNTAX_ERROR: Final = "ERR syntax error"
_REPLY_BYTES: Final = 64
"""Memory of a reply, besides its value."""
_UNITS_MS: Final = {b"EX": 1_000, b"PX": 1, b"EXAT": 1_000, b"PXAT": 1}
_GLOB_TOKEN: Final = re.compile(rb"\\.|\[\^?(?:\\.|[^]]-.|[^]])*+]?|.", re.DOTALL)
_GLOB_MEMBER: Final = re.compile(rb"\\(.)|([^]])-(.)|([^]])", re.DOTALL)


class Step(NamedTuple):
    """An operation, if any, and a function from its result to the replies that are due then."""

    operation: Operation | None
    replies: Callable[[Result], list[Reply]]


Translate: TypeAlias = Callable[[Request, int], Iterable[Step]]
"""Takes a request and the Unix time in ms. Raises `CommandError` only before the first step."""


class KeyCommand(NamedTuple):
    """A command on keys.

    Attributes:
        arity: the number of words; if negative, the least number.
        key_step: distance between its keys; 0 if only the first argument is one.
    """

    arity: int
    translate: Translate
    writes: bool = False
    key_step: int = 0

    def keys(self, request: Request) -> list[bytes]:
        """Return the keys that a request names."""
        return request.words[1 :: self.key_step] if self.key_step else request.words[1:2]

    def steps(self, request: Request, now_ms: int) -> Iterable[Step]:
        """Check the keys and translate the request."""
        if request.size_bytes > KEY_BYTES_MAX and max(map(len, self.keys(request))) > KEY_BYTES_MAX:
            raise CommandError(f"ERR key is too long; limit: {KEY_BYTES_MAX} bytes")
        return self.translate(request, now_ms)


def constant(reply: Reply) -> Step:
    """Return a step that only replies."""
    return Step(None, lambda _: [reply])


def arity_error(name: str) -> CommandError:
    """Return the error for a wrong number of arguments."""
    return CommandError(f"ERR wrong number of arguments for '{name}' command")


def _operation(
    action: Action,
    key: bytes,
    options: Option = Option.NONE,
    ttl_ms: int | None = None,
    value: Chunks = (),
) -> Operation:
    return Operation(action, key, slot_of(block_key(key)), options, ttl_ms, 0, value)


def _replies(reply: Callable[[Result], Reply]) -> Callable[[Result], list[Reply]]:
    return lambda result: [result.error or reply(result)]


def _step(operation: Operation, reply: Callable[[Result], Reply]) -> Step:
    return Step(operation, _replies(reply))


def _count(operations: Iterator[Operation], reply: Callable[[int], Reply]) -> Iterator[Step]:
    """Reply once for all operations: with the first error, or by how many succeeded."""
    count = 0
    error: KvorumError | None = None

    def add(result: Result) -> list[Reply]:
        nonlocal count, error
        count, error = count + result.ok, error or result.error
        return []

    for operation in operations:
        yield Step(operation, add)
    yield Step(None, lambda _: [error or reply(count)])


def _value(result: Result) -> Reply:
    return None if result.value is None else Bulk(result.value)


def _applied(result: Result) -> Reply:
    return int(result.ok)


def _stored(result: Result) -> Reply:
    return "OK" if result.ok else None


def _time_left(unit_ms: int, result: Result) -> Reply:
    if not result.ok:
        return -2
    return -1 if result.ttl_ms == NO_EXPIRY else (result.ttl_ms + unit_ms // 2) // unit_ms


def _single(
    action: Action, reply: Callable[[Result], Reply], options: Option = Option.NONE
) -> Translate:
    replies = _replies(reply)
    return lambda request, _: [Step(_operation(action, request.words[1], options), replies)]


def _each(action: Action) -> Translate:
    return lambda request, _: _count((_operation(action, key) for key in request.words[1:]), int)


def _mget(request: Request, _: int) -> Iterator[Step]:
    """Hold back the start of the array, so that a failure is an error and not one of its values."""
    held: list[Reply] = [ArrayStart(len(request.words) - 1)]
    held_bytes = 0
    error: KvorumError | None = None

    def add(result: Result) -> list[Reply]:
        nonlocal held, held_bytes, error
        if held_bytes > SMALL_BYTES_MAX:  # the array has started
            return [result.error or _value(result)]
        error = error or result.error
        if error is not None:
            return []
        held.append(_value(result))
        held_bytes += result.size + _REPLY_BYTES
        if held_bytes <= SMALL_BYTES_MAX:
            return []
        start, held = held, []
        return start

    for key in request.words[1:]:
        yield Step(_operation(Action.GET, key), add)
    yield Step(None, lambda _: [error] if error else held)


def _mset(request: Request, _: int) -> Iterator[Step]:
    words = request.words
    if len(words) % 2 == 0:
        raise arity_error("mset")
    writes = (
        _operation(Action.SET, words[at], value=request.value(at + 1))
        for at in range(1, len(words), 2)
    )
    return _count(writes, lambda _: "OK")


def _ttl_ms(request: Request, word: bytes, unit: bytes, now_ms: int, *, low: int = 1) -> int:
    """Return the time to live for an amount of `unit`, which must be at least `low`."""
    amount_ms = integer(word) * _UNITS_MS[unit]
    ends_ms = amount_ms if unit.endswith(b"AT") else amount_ms + now_ms
    if amount_ms < low or ends_ms >= INTEGER_END:
        name = request.words[0].decode().lower()
        raise CommandError(f"ERR invalid expire time in '{name}' command")
    return ends_ms - now_ms


def _set(request: Request, now_ms: int) -> Iterator[Step]:
    options, unit, amount = Option.NONE, b"", b""
    rest = iter(request.words[3:])
    for word in map(bytes.upper, rest):
        if word in (b"NX", b"XX", b"KEEPTTL", b"GET"):
            options |= Option[word.decode()]
        elif word in _UNITS_MS and unit in (b"", word) and (given := next(rest, None)) is not None:
            unit, amount = word, given
        else:
            raise CommandError(SYNTAX_ERROR)
    if options and (Option.NX | Option.XX in options or (unit and Option.KEEPTTL in options)):
        raise CommandError(SYNTAX_ERROR)
    ttl_ms = _ttl_ms(request, amount, unit, now_ms) if unit else None
    key, value = request.words[1], request.value(2)
    reply = _value if Option.GET in options else _stored
    write = _operation(Action.SET, key, options, ttl_ms, value)
    if ttl_ms is not None and unit.endswith(b"AT"):  # a delay on its way must not move that time
        write = write._replace(expires_ms=now_ms + ttl_ms)
    yield _step(write, reply)


def _setex(unit: bytes, request: Request, now_ms: int) -> Iterator[Step]:
    ttl_ms = _ttl_ms(request, request.words[2], unit, now_ms)
    write = _operation(Action.SET, request.words[1], ttl_ms=ttl_ms, value=request.value(3))
    yield _step(write, _stored)


def _setnx(request: Request, _: int) -> Iterator[Step]:
    write = _operation(Action.SET, request.words[1], Option.NX, value=request.value(2))
    yield _step(write, _applied)


def _expire(unit: bytes, request: Request, now_ms: int) -> Iterator[Step]:
    options = Option.NONE
    for word in request.words[3:]:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise CommandError(f"ERR Unsupported option {quoted(word, KEY_BYTES_MAX)}")
        options |= Option[word.upper().decode()]
    if Option.NX in options and options != Option.NX:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if Option.GT | Option.LT in options:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    ttl_ms = _ttl_ms(request, request.words[2], unit, now_ms, low=-INTEGER_END)
    yield _step(_operation(Action.EXPIRE, request.words[1], options, max(ttl_ms, -1)), _applied)


KEY_COMMANDS: Final[Mapping[str, KeyCommand]] = {
    "get": KeyCommand(2, _single(Action.GET, _value)),
    "mget": KeyCommand(-2, _mget, key_step=1),
    "exists": KeyCommand(-2, _each(Action.STAT), key_step=1),
    "strlen": KeyCommand(2, _single(Action.STAT, lambda result: result.size)),
    "type": KeyCommand(2, _single(Action.STAT, lambda result: "string" if result.ok else "none")),
    "ttl": KeyCommand(2, _single(Action.STAT, partial(_time_left, 1_000))),
    "pttl": KeyCommand(2, _single(Action.STAT, partial(_time_left, 1))),
    "set": KeyCommand(-3, _set, writes=True),
    "setnx": KeyCommand(3, _setnx, writes=True),
    "setex": KeyCommand(4, partial(_setex, b"EX"), writes=True),
    "psetex": KeyCommand(4, partial(_setex, b"PX"), writes=True),
    "mset": KeyCommand(-3, _mset, writes=True, key_step=2),
    "del": KeyCommand(-2, _each(Action.DELETE), writes=True, key_step=1),
    "unlink": KeyCommand(-2, _each(Action.DELETE), writes=True, key_step=1),
    "expire": KeyCommand(-3, partial(_expire, b"EX"), writes=True),
    "pexpire": KeyCommand(-3, partial(_expire, b"PX"), writes=True),
    "persist": KeyCommand(2, _single(Action.EXPIRE, _applied, Option.XX), writes=True),
}


def compile_glob(pattern: bytes) -> re.Pattern[bytes]:
    """Return an expression whose `fullmatch` follows the glob rules of Redis."""
    if len(pattern) > PATTERN_BYTES_MAX:
        raise CommandError(f"ERR pattern is too long; limit: {PATTERN_BYTES_MAX} bytes")
    runs = [b""]  # the parts between stars
    for token in _GLOB_TOKEN.findall(pattern):
        if token == b"*":
            runs.append(b"")
        elif token.startswith(b"["):
            runs[-1] += _glob_class(token)
        else:
            runs[-1] += b"." if token == b"?" else re.escape(token[-1:])
    # The earliest match of each middle part is the best, so atomic groups avoid backtracking.
    middle = b"".join(b"(?>.*?%s)" % run for run in runs[1:-1])
    return re.compile(runs[0] + middle + (b".*" + runs[-1] if runs[1:] else b""), re.DOTALL)


def _glob_class(token: bytes) -> bytes:
    is_negated = token.startswith(b"[^")
    ranges = b""
    for escaped, first, last, plain in _GLOB_MEMBER.findall(token[1 + is_negated :]):
        ends = escaped + first + last + plain
        ranges += b"\\x%02x-\\x%02x" % (min(ends), max(ends))
    if not ranges:
        return b"." if is_negated else b"(?!)"
    return b"[%s%s]" % (b"^" * is_negated, ranges)
