"""Reads another host's arena through a transport plug-in, such as RDMA.

The plug-in runs on its own thread and fills its own buffer, so a hung call blocks no fetch and a
late write cannot reach the caller's memory. Whatever is not read here is sent on the bulk
connection: to a client with `GET`, and to a host node with `PULL`.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from kvorum.core.checksum import FrameSums
from kvorum.core.errors import InternalError, UnavailableError
from kvorum.core.status.conditions import LOCKED_MEMORY_HINT
from kvorum.core.structures.runs import split_rows
from kvorum.offload import transports
from kvorum.offload.plugin_thread import PluginThread
from kvorum.offload.transports import READ_BYTES_MAX, READ_RANGES_MAX, Region
from kvorum.wire.connections.stream import SocketStream

if TYPE_CHECKING:  # a node's data process does without protobuf
    from kvorum.v1 import bulk_pb2

_LOG: Final = logging.getLogger(__name__)

CONNECT_S: Final = 10.0
CLOSE_S: Final = 2.0
_SLOT_BYTES: Final = 4


class Access(Protocol):
    """A node's offer of one-sided reads; see `OneSidedAccess` in `bulk.proto`."""

    @property
    def connection_data(self) -> bytes:
        """The plug-in's own addresses and keys."""

    @property
    def arena_bytes(self) -> int:
        """The size of the arena."""

    @property
    def board_slots(self) -> int:
        """The number of slots of the lease board."""


class Link(NamedTuple):
    """A plug-in's connection to one incarnation of a node."""

    reader: transports.Reader
    incarnation: int
    capacity: int
    board_slots: int


class RemoteArena:
    """One node's arena, through the transport `name`. Thread-safe; reads run one at a time.

    `timeout_s` bounds each read and the wait for its turn. `submit` runs a task in the background.

    Attributes:
        link: None while there is no connection.
    """

    def __init__(
        self, name: str, node: str, timeout_s: float, submit: Callable[[Callable[[], None]], None]
    ) -> None:
        self.name = name
        self.link: Link | None = None
        self._node = node
        self._timeout_s = timeout_s
        self._submit = submit
        self._thread = PluginThread(name)
        self._lock = threading.Lock()  # held while the reader or its buffer is in use
        self._reader: transports.Reader | None = None  # used only by `_thread`

    def update(self, response: bulk_pb2.BulkServiceHelloResponse, *, loopback: bool) -> None:
        """Connect or disconnect in the background, according to a node's latest offer."""
        link, incarnation = self.link, response.answerer.incarnation
        if not response.HasField("one_sided"):
            if link is not None:
                self.disconnect(link, "the node no longer offers them")
        elif link is None or link.incarnation != incarnation:
            self.connect(response.one_sided, incarnation, loopback=loopback)

    def connect(self, access: Access, incarnation: int, *, loopback: bool) -> None:
        """Replace the link in the background."""
        connect = partial(self._connect, access, incarnation, loopback=loopback)
        self._submit(partial(self._call, connect, CONNECT_S))

    def disconnect(self, link: Link, why: object) -> None:
        """Stop using a link; the next `update` connects again."""
        if self.link is link:
            self.link = None
            self._warn(why)
            self._submit(partial(self._call, partial(self._close_reader, link.reader), CLOSE_S))

    def close(self) -> None:
        """Disconnect permanently, in the background."""

        def close() -> None:
            self._call(lambda: self._close_reader(self._reader), CLOSE_S)
            self._thread.close()

        self.link = None
        self._submit(close)

    def read(
        self,
        link: Link,
        region: Region,
        ranges: Sequence[tuple[int, int]],
        consume: Callable[[memoryview], object],
        deadline: float,
    ) -> bool:
        """Pass the bytes of `ranges` to `consume`; return False if they cannot be read in time."""
        if not self._lock.acquire(
            timeout=min(self._timeout_s, max(deadline - time.monotonic(), 0))
        ):
            return False
        try:
            if self.link is not link:
                return False
            read = partial(self._read_or_disconnect, link, region, ranges)
            try:
                data = self._thread.call(read, min(deadline, time.monotonic() + self._timeout_s))
            except Exception as error:  # noqa: BLE001  # whatever a plug-in raises
                if time.monotonic() < deadline:  # else the caller gave up, not the transport
                    self.disconnect(link, error)
                return False
            consume(data)
            return True
        finally:
            self._lock.release()

    def _read_or_disconnect(
        self, link: Link, region: Region, ranges: Sequence[tuple[int, int]]
    ) -> memoryview:
        """Runs on the plug-in's thread, which also sees the failure of an abandoned read."""
        if self.link is not link:  # such a read failed while this one was queued
            raise UnavailableError(f"transport {self.name} is disconnected")
        try:
            return _read(link.reader, region, ranges, self._timeout_s)
        except Exception as error:
            self.disconnect(link, error)
            raise

    def _call(self, function: Callable[[], None], timeout_s: float) -> None:
        with self._lock:
            try:
                if not self._thread.is_closed:
                    self._thread.call(function, time.monotonic() + timeout_s)
            except Exception as error:  # noqa: BLE001  # whatever a plug-in raises
                self._warn(error)

    def _connect(self, access: Access, incarnation: int, *, loopback: bool) -> None:
        self._close_reader(self._reader)
        transport = transports.load(self.name)
        self._reader = reader = transport.connect(access.connection_data, loopback=loopback)
        try:
            # A first read completes the connection, which may take longer than a fetch would wait.
            _read(reader, Region.LEASE_BOARD, [(0, _SLOT_BYTES)], CONNECT_S)
            if not self._thread.is_closed:
                self.link = Link(reader, incarnation, access.arena_bytes, access.board_slots)
        finally:
            if self.link is None:
                self._close_reader(reader)

    def _close_reader(self, reader: transports.Reader | None) -> None:
        if reader is not None and reader is self._reader:
            self.link = self._reader = None
            reader.close()

    def _warn(self, why: object) -> None:
        _LOG.warning(
            "one-sided reads are off: node=%s transport=%s: %s; %s",
            self._node,
            self.name,
            why,
            LOCKED_MEMORY_HINT,
        )


def _read(
    reader: transports.Reader, region: Region, ranges: Sequence[tuple[int, int]], timeout_s: float
) -> memoryview:
    data = memoryview(reader.read(region, ranges, timeout_s)).cast("B")
    expected = sum([size for _, size in ranges])
    if len(data) != expected:
        raise InternalError(f"read size mismatch: expected {expected} bytes, got {len(data)}")
    return data


class OneSidedReader:
    """The `ArenaReader` of one request. After a failure it reads nothing, and no lease is valid.

    It also stops at the monotonic `deadline`, and when the request's `stream` is aborted.
    """

    def __init__(
        self, arena: RemoteArena, link: Link, stream: SocketStream, deadline: float
    ) -> None:
        self.capacity = link.capacity
        self.board_slots = link.board_slots
        self._arena = arena
        self._link = link
        self._stream = stream
        self._deadline = deadline
        self._failed = False

    def read(
        self, ranges: Iterable[tuple[int, int]], targets: Sequence[memoryview], sums: FrameSums
    ) -> None:
        """See `ArenaReader`."""
        pending = deque(split_rows(targets))
        for batch in _batches(ranges):
            self._read(
                Region.ARENA, batch, lambda data: sums.copy([data], _take(pending, len(data)))
            )

    def valid(self, leases: Iterable[tuple[int, int]]) -> bool:
        """See `ArenaReader`."""
        found = bytearray()
        expected = bytearray()
        for slot, generation in leases:
            self._read(Region.LEASE_BOARD, [(slot * _SLOT_BYTES, _SLOT_BYTES)], found.extend)
            expected += generation.to_bytes(_SLOT_BYTES, "little")
        return not self._failed and found == expected

    def disconnect(self, why: object) -> None:
        """Stop using the transport, for all requests."""
        self._arena.disconnect(self._link, why)

    def _read(
        self,
        region: Region,
        ranges: Sequence[tuple[int, int]],
        consume: Callable[[memoryview], object],
    ) -> None:
        is_wanted = not self._failed and self._stream.open and time.monotonic() < self._deadline
        if is_wanted and self._arena.read(self._link, region, ranges, consume, self._deadline):
            self._stream.progress_at = time.monotonic()
        else:
            self._failed = True


def _batches(ranges: Iterable[tuple[int, int]]) -> Iterator[list[tuple[int, int]]]:
    """Split ranges into reads that are within a transport's limits."""
    batch: list[tuple[int, int]] = []
    room = READ_BYTES_MAX
    for offset, size in ranges:
        done = 0
        while done < size:
            count = min(size - done, room)
            batch.append((offset + done, count))
            done, room = done + count, room - count
            if not room or len(batch) == READ_RANGES_MAX:
                yield batch
                batch, room = [], READ_BYTES_MAX
    if batch:
        yield batch


def _take(targets: deque[memoryview], size: int) -> list[memoryview]:
    """Remove the first `size` bytes from `targets` and return them."""
    taken = []
    while size:
        target = targets.popleft()
        if len(target) > size:
            targets.appendleft(target[size:])
        taken.append(target[:size])
        size -= len(taken[-1])
    return taken
