"""Parses RESP requests and encodes RESP2 and RESP3 replies. Pure.

hiredis is not used, because its reader is made for replies: it rejects inline commands, and it
buffers a bulk string of any declared length without reporting that length, so memory could be
neither limited nor reserved before the bytes arrive.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from kvorum.core import limits
from kvorum.core.errors import ArenaFullError, KvorumError, QuotaError

REQUEST_BYTES_MAX: Final = limits.PART_BYTES_MAX
"""A RESP request or transaction, counting 64 bytes more for each argument."""
LINE_BYTES_MAX: Final = 64 << 10
"""An inline RESP command."""
UNAUTHENTICATED_ARGUMENTS_MAX: Final = 10
"""Arguments of a RESP request before authentication."""
UNAUTHENTICATED_BYTES_MAX: Final = 16 << 10
"""An argument of a RESP request before authentication."""

CHUNK_BYTES: Final = limits.FRAME_BYTES
"""Values are held in chunks of this size, so that no single copy stalls the event loop."""

INTEGER_END: Final = 2**63
_ARGUMENT_OVERHEAD_BYTES: Final = 64
_BULK_BYTES_END: Final = (512 << 20) + 1  # beyond it Redis reports a protocol error
_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_COUNT: Final = re.compile(rb"\*(%s)\r\n" % _INTEGER.pattern)
_SIZE: Final = re.compile(rb"\$(0|[1-9][0-9]{0,18})\r\n")
_HEAD_BYTES_MAX: Final = 32
_WORD: Final = re.compile(
    rb"""\s*+([^\s"']*+)(?:"((?:\\.|[^"\\])*+)"|'((?:\\'|[^'])*+)')?(?=\s|\Z)""", re.DOTALL
)
_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_ESCAPED: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}

Chunks: TypeAlias = Sequence[bytes]


class CommandError(Exception):
    """An error reply. Its text starts with a Redis error code, such as ERR."""


class ProtocolError(CommandError):
    """A malformed request, after which the connection must be closed."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"ERR Protocol error: {reason}")


@dataclass(slots=True)
class Request:
    """A command and its arguments.

    Attributes:
        words: the first chunk of each. Only a value may be longer than a chunk.
        tails: the further chunks, by position.
        size_bytes: the declared size so far. Beyond `REQUEST_BYTES_MAX` nothing is kept.
    """

    words: list[bytes] = field(default_factory=list)
    tails: dict[int, list[bytes]] = field(default_factory=dict)
    size_bytes: int = 0

    def value(self, position: int) -> Chunks:
        """Return all chunks of an argument."""
        return [self.words[position], *self.tails.get(position, ())]


class Parser:
    """Splits a byte stream into requests."""

    def __init__(self) -> None:
        self._data = b""
        self._start = 0  # of what is not parsed yet
        self._later: list[bytes] = []  # received after `_data`
        self._missing_bytes = 0  # of a chunk. Until they are here, nothing is joined.
        self._request = Request()
        self._arguments_left = 0
        self._bytes_left = -1  # of the current argument; -1 before its length
        self._is_continued = False

    @property
    def declared_bytes(self) -> int:
        """The memory that the incomplete request needs, as far as it is known."""
        size = self._request.size_bytes
        return size if size <= REQUEST_BYTES_MAX else 0

    def feed(self, data: bytes) -> None:
        """Add received bytes."""
        self._later.append(data)
        self._missing_bytes -= len(data)
        if self._missing_bytes <= 0:
            self._data, self._start = b"".join([self._data[self._start :], *self._later]), 0
            self._later, self._missing_bytes = [], 0

    def take(self, *, authenticated: bool = True) -> Request | None:
        """Return the next request, which may be empty, or None if it is incomplete.

        Raises:
            ProtocolError: the stream is malformed.
        """
        if not self._arguments_left:
            if (head := _COUNT.match(self._data, self._start)) is None:
                return self._inline()
            if not -INTEGER_END <= (count := int(head[1])) < 2**31:
                raise ProtocolError("invalid multibulk length")
            if count > UNAUTHENTICATED_ARGUMENTS_MAX and not authenticated:
                raise ProtocolError("unauthenticated multibulk length")
            self._start, self._arguments_left = head.end(), max(count, 0)
        while self._arguments_left:
            if not self._take_chunk(authenticated):
                self._drop_parsed()
                return None
        request, self._request = self._request, Request([], {})
        return request

    def _drop_parsed(self) -> None:
        self._data, self._start = self._data[self._start :], 0

    def _inline(self) -> Request | None:
        data, start = self._data, self._start
        if data.startswith(b"*", start):
            self._check_incomplete("multibulk")
        elif (end := data.find(b"\n", start, start + LINE_BYTES_MAX)) >= 0:
            words = list(_split(data[start:end].rstrip()))
            self._start = end + 1
            return Request(words, size_bytes=end - start + _ARGUMENT_OVERHEAD_BYTES * len(words))
        elif len(data) - start >= LINE_BYTES_MAX:
            raise ProtocolError("too big inline request")
        self._drop_parsed()
        return None

    def _check_incomplete(self, kind: str) -> None:
        """Raise if the next line, which has no valid length, is complete or too long."""
        line = self._data[self._start : self._start + _HEAD_BYTES_MAX]
        if kind == "bulk" and line and not line.startswith(b"$"):
            raise ProtocolError(f"expected '$', got '{chr(line[0])}'")
        if b"\r\n" in line or len(line) == _HEAD_BYTES_MAX:
            raise ProtocolError(f"invalid {kind} length")

    def _take_chunk(self, authenticated: bool) -> bool:  # called for every argument
        data, start, request, left = self._data, self._start, self._request, self._bytes_left
        if left < 0:
            if (head := _SIZE.match(data, start)) is None:
                self._check_incomplete("bulk")
                return False
            if (left := int(head[1])) >= _BULK_BYTES_END:
                raise ProtocolError("invalid bulk length")
            if left > UNAUTHENTICATED_BYTES_MAX and not authenticated:
                raise ProtocolError("unauthenticated bulk length")
            start, self._is_continued = head.end(), False
            request.size_bytes += left + _ARGUMENT_OVERHEAD_BYTES
        is_kept = request.size_bytes <= REQUEST_BYTES_MAX
        chunk_bytes = CHUNK_BYTES if is_kept else LINE_BYTES_MAX
        is_last = left <= chunk_bytes
        end = start + (left if is_last else chunk_bytes)
        following = end + 2 if is_last else end
        if not is_kept:
            request.words, request.tails = [], {}
        if len(data) < following:
            self._start, self._bytes_left = start, left
            self._missing_bytes = self._missing_bytes or following - len(data)
            return False
        if is_last and data[end:following] != b"\r\n":
            raise ProtocolError("expected CRLF after a bulk string")
        if is_kept and self._is_continued:
            request.tails.setdefault(len(request.words) - 1, []).append(data[start:end])
        elif is_kept:
            request.words.append(data[start:end])
        self._start, self._is_continued = following, True
        self._bytes_left = -1 if is_last else left - chunk_bytes
        self._arguments_left -= is_last
        return True


def _split(line: bytes) -> Iterator[bytes]:
    """Yield the words of an inline command, with the quoting rules of Redis."""
    at = 0
    while at < len(line):
        if (found := _WORD.match(line, at)) is None:
            raise ProtocolError("unbalanced quotes in request")
        bare, double, single = found.groups(b"")
        yield bare + _ESCAPE.sub(_unescape, double) + single.replace(b"\\'", b"'")
        at = found.end()


def _unescape(found: re.Match[bytes]) -> bytes:
    return bytes([int(found[1], 16)]) if found[1] else _ESCAPED.get(found[2], found[2])


def integer(word: bytes, error: str = "ERR value is not an integer or out of range") -> int:
    """Parse a signed 64-bit integer as strictly as Redis, or raise `CommandError(error)`."""
    if not _INTEGER.fullmatch(word) or not -INTEGER_END <= int(word) < INTEGER_END:
        raise CommandError(error)
    return int(word)


def keyword(word: bytes) -> str:
    """Return an argument in lower case, for looking up a command."""
    return word[:128].lower().decode("latin-1")


def quoted(word: bytes, bytes_max: int = 128) -> str:
    """Return the start of an argument for an error text. As in Redis, it ends at a zero byte."""
    return word[:bytes_max].partition(b"\0")[0].decode("latin-1")


@dataclass(slots=True)
class Bulk:
    """A bulk string in chunks."""

    chunks: Chunks


@dataclass(frozen=True, slots=True)
class ArrayStart:
    """The header of an array whose elements are the next replies."""

    count: int


Reply: TypeAlias = (
    "int | str | bytes | Bulk | ArrayStart | CommandError | KvorumError | list[Reply] "
    "| dict[bytes, Reply] | None"
)
"""A `str` is a simple string, and `bytes` a bulk string."""


def error_text(error: CommandError | KvorumError) -> str:
    """Return the text of an error reply, starting with its code."""
    if isinstance(error, CommandError):
        return str(error)
    if isinstance(error, ArenaFullError | QuotaError):
        return f"OOM {error}"
    return f"{'TRYAGAIN' if error.retryable else 'ERR'} {error}"


def encode(reply: Reply, version: int) -> list[bytes]:
    """Return the pieces of a reply in protocol `version`, 2 or 3."""
    match reply:
        case Bulk():
            pieces = [b"$%d\r\n" % sum(map(len, reply.chunks)), *reply.chunks, b"\r\n"]
        case str():
            pieces = [b"+%s\r\n" % reply.encode()]
        case None:
            pieces = [b"_\r\n" if version == 3 else b"$-1\r\n"]
        case int():
            pieces = [b":%d\r\n" % reply]
        case bytes():
            pieces = [b"$%d\r\n%s\r\n" % (len(reply), reply)]
        case ArrayStart(count):
            pieces = [b"*%d\r\n" % count]
        case list():
            pieces = [b"*%d\r\n" % len(reply), *(p for one in reply for p in encode(one, version))]
        case dict():
            head, *items = encode([one for pair in reply.items() for one in pair], version)
            pieces = [b"%%%d\r\n" % len(reply) if version == 3 else head, *items]
        case _:
            text = re.sub(r"[\r\n]", " ", error_text(reply))
            pieces = [b"-%s\r\n" % text.encode("latin-1", "replace")]
    return pieces
