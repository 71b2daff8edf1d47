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
        self._buffer = bytearray()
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
        self._buffer += data

    def take(self, *, authenticated: bool = True) -> Request | None:
        """Return the next request, which may be empty, or None if it is incomplete.

        Raises:
            ProtocolError: the stream is malformed.
        """
        if not self._arguments_left:
            if not self._buffer.startswith(b"*"):
                return self._inline()
            if (count := self._length("multibulk", -INTEGER_END, 2**31)) is None:
                return None
            if count > UNAUTHENTICATED_ARGUMENTS_MAX and not authenticated:
                raise ProtocolError("unauthenticated multibulk length")
            self._arguments_left = max(count, 0)
        while self._arguments_left:
            if self._bytes_left < 0 and not self._begin_argument(authenticated=authenticated):
                return None
            if not self._take_chunk():
                return None
        request, self._request = self._request, Request()
        return request

    def _inline(self) -> Request | None:
        end = self._buffer.find(b"\n", 0, LINE_BYTES_MAX)
        if end < 0:
            if len(self._buffer) >= LINE_BYTES_MAX:
                raise ProtocolError("too big inline request")
            return None
        words = list(_split(bytes(self._buffer[:end]).rstrip()))
        del self._buffer[: end + 1]
        return Request(words, size_bytes=end + _ARGUMENT_OVERHEAD_BYTES * len(words))

    def _length(self, kind: str, low: int, high: int) -> int | None:
        """Consume a line of a type byte and a number from `low` to below `high`."""
        end = self._buffer.find(b"\r\n", 0, 32)
        if end < 0 and len(self._buffer) < 32:
            return None
        digits = self._buffer[1 : max(end, 0)]
        if not _INTEGER.fullmatch(digits) or not low <= (number := int(digits)) < high:
            raise ProtocolError(f"invalid {kind} length")
        del self._buffer[: end + 2]
        return number

    def _begin_argument(self, *, authenticated: bool) -> bool:
        if self._buffer and not self._buffer.startswith(b"$"):
            raise ProtocolError(f"expected '$', got '{chr(self._buffer[0])}'")
        if (size := self._length("bulk", 0, _BULK_BYTES_END)) is None:
            return False
        if size > UNAUTHENTICATED_BYTES_MAX and not authenticated:
            raise ProtocolError("unauthenticated bulk length")
        self._bytes_left, self._is_continued = size, False
        self._request.size_bytes += size + _ARGUMENT_OVERHEAD_BYTES
        if self._request.size_bytes > REQUEST_BYTES_MAX:
            self._request = Request(size_bytes=self._request.size_bytes)
        return True

    def _take_chunk(self) -> bool:
        buffer, request = self._buffer, self._request
        is_kept = request.size_bytes <= REQUEST_BYTES_MAX
        size = min(self._bytes_left, CHUNK_BYTES if is_kept else LINE_BYTES_MAX)
        is_last = size == self._bytes_left
        if len(buffer) < (end := size + 2 * is_last):
            return False
        if is_last and buffer[size:end] != b"\r\n":
            raise ProtocolError("expected CRLF after a bulk string")
        if is_kept:
            chunk = bytes(memoryview(buffer)[:size])
            if self._is_continued:
                request.tails.setdefault(len(request.words) - 1, []).append(chunk)
            else:
                request.words.append(chunk)
        del buffer[:end]
        self._is_continued = True
        self._bytes_left = -1 if is_last else self._bytes_left - size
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


@dataclass(frozen=True, slots=True)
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
        case None:
            pieces = [b"_\r\n" if version == 3 else b"$-1\r\n"]
        case str():
            pieces = [b"+%s\r\n" % reply.encode()]
        case int():
            pieces = [b":%d\r\n" % reply]
        case bytes():
            pieces = [b"$%d\r\n%s\r\n" % (len(reply), reply)]
        case Bulk(chunks):
            pieces = [b"$%d\r\n" % sum(map(len, chunks)), *chunks, b"\r\n"]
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
