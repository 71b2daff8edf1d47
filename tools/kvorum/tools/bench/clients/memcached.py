"""Benchmark client for memcached's text protocol; faster than the Python client libraries."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvorum.tools.bench.clients.base import Buffers
from kvorum.tools.bench.clients.stream_client import Messages, StreamClient, marks
from kvorum.tools.bench.results import Cell
from kvorum.tools.bench.stream import open_stream


class MemcachedClient(StreamClient):
    """A call of several blocks is a pipeline of sets, or one get of many keys."""

    def encode(self, cell: Cell, slot: int) -> Messages:
        """Return the messages of a slot; a lookup is a `touch`, which does not return the value."""
        keys, size = self.keys(cell, slot), cell.size_bytes
        return Messages(
            put_marks=marks([b"set %s 0 0 %d\r\n" % (key, size) for key in keys]),
            put_response=b"STORED\r\n" * len(keys),
            get_request=b"get %s\r\n" % b" ".join(keys),
            get_marks=marks([b"VALUE %s 0 %d\r\n" % (key, size) for key in keys], b"END\r\n"),
            lookup_request=b"touch %s 0\r\n" % keys[0],
            lookup_response=b"TOUCHED\r\n",
        )


def connect(path: str, client: int, target: Mapping[str, Any], buffers: Buffers) -> MemcachedClient:  # noqa: ARG001  # common signature
    """Connect over TCP or TLS."""
    return MemcachedClient(client, open_stream(target))
