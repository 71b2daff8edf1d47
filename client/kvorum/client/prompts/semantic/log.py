"""The log of index records through which workers share their entries.

Writers append to one strong value, the head, by compare-and-set. A full head is copied to a page,
and pages that have left the window are deleted. So 50,000 entries take about 500 named values, and
a reader that is up to date reads only the head.
"""

from __future__ import annotations

import functools
import logging
import math
import secrets
import threading
from itertools import islice
from typing import Final

import msgspec

from kvorum.client.prompts.semantic.index import RECORD, SignatureIndex
from kvorum.client.prompts.store import Table
from kvorum.core import error_fields
from kvorum.core.errors import DeadlineError, InvalidArgumentError, KvorumError

_LOG: Final = logging.getLogger(__name__)

PAGE_RECORDS: Final = 100
"""A head with at least this many records is full."""
_BATCH_RECORDS: Final = 56  # keeps a page below 16 KiB, the limit of an inline value
_QUEUE_WAIT_S: Final = 10.0


class _Page(msgspec.Struct, array_like=True):
    log_id: str  # random, so that readers notice a log that was deleted and created again
    number: int
    records: bytes


def _decode(data: bytes | None) -> _Page | None:
    try:
        page = msgspec.msgpack.decode(data or b"", type=_Page)
    except msgspec.DecodeError:
        return None
    return None if len(page.records) % RECORD.itemsize else page


class IndexLog:
    """Appends records to the log called `name`, and mirrors it in `index`. It is thread-safe."""

    def __init__(self, table: Table, name: str, *, max_entries: int, ttl_s: float) -> None:
        self.index = SignatureIndex(max_entries)
        self._table = table
        self._name = name
        self._pages_max = math.ceil(max_entries / PAGE_RECORDS)
        self._ttl_s = ttl_s
        self._pending: dict[bytes, None] = {}  # one record per waiting thread
        self._write_lock = threading.Lock()
        self._read_lock = threading.Lock()
        self._position = ("", 0, 0)  # log id, page number and bytes of it that were applied

    def append(self, record: bytes) -> None:
        """Commit and apply a record, with those of other waiting threads; raises `KvorumError`."""
        self._pending[record] = None
        try:
            if not self._write_lock.acquire(timeout=_QUEUE_WAIT_S):
                raise DeadlineError("the semantic index is busy", limit=f"{_QUEUE_WAIT_S:g} s")
            try:
                while record in self._pending:
                    batch = list(islice(self._pending.copy(), _BATCH_RECORDS))
                    extend = functools.partial(self._extend, b"".join(batch))
                    self._advance(_decode(self._table.update(self._name, extend)))
                    for written in batch:
                        self._pending.pop(written, None)
            finally:
                self._write_lock.release()
        finally:
            self._pending.pop(record, None)

    def _extend(self, records: bytes, data: bytes | None) -> bytes:
        head = _decode(data) or _Page(secrets.token_hex(8), 0, b"")
        if len(head.records) >= PAGE_RECORDS * RECORD.itemsize:
            # No writer appends to a full head, so concurrent writers store the same page.
            page = msgspec.msgpack.encode(head)
            self._table.put(self._page_name(head, head.number), page, ttl_s=self._ttl_s)
            if head.number >= self._pages_max:
                self._table.delete(self._page_name(head, head.number - self._pages_max))
            head = _Page(head.log_id, head.number + 1, b"")
        return msgspec.msgpack.encode(_Page(head.log_id, head.number, head.records + records))

    def sync(self) -> None:
        """Apply the records committed since the last call; raises `KvorumError`."""
        self._advance(self._read(self._name))

    def _advance(self, head: _Page | None) -> None:
        with self._read_lock:
            log_id, *applied = self._position
            if not head or (head.log_id == log_id and [head.number, len(head.records)] <= applied):
                return
            oldest = max(head.number - self._pages_max, 0)
            if log_id != head.log_id or applied[0] < oldest:
                self._position = (head.log_id, oldest, 0)
            for number in range(self._position[1], head.number):
                if page := self._read(self._page_name(head, number)):
                    self.index.apply(page.records[self._position[2] :])
                self._position = (head.log_id, number + 1, 0)
            self.index.apply(head.records[self._position[2] :])
            self._position = (head.log_id, head.number, len(head.records))

    def follow(self, stop: threading.Event, interval_s: float) -> None:
        """Call `sync` periodically until `stop` is set or the store is closed."""
        failures = 0
        while not stop.wait(interval_s):
            try:
                self.sync()
                failures = 0
            except InvalidArgumentError as error:
                if error.field == error_fields.CLIENT:
                    return
            except KvorumError as error:
                failures += 1
                if failures == 2:  # closing the store can cause one
                    _LOG.warning("semantic index not synchronized: log=%s: %s", self._name, error)

    def _read(self, name: str) -> _Page | None:
        found = self._table.get(name)
        return _decode(found.value) if found else None

    def _page_name(self, head: _Page, number: int) -> str:
        return f"{self._name}/{head.log_id}/{number}"
