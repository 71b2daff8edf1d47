"""Benchmark client for Redis's protocol; faster than redis-py, which copies every value."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvorum.tools.bench.clients.base import Buffers
from kvorum.tools.bench.clients.stream_client import Messages, StreamClient, marks
from kvorum.tools.bench.results import Cell
from kvorum.tools.bench.stream import open_stream


def command(*words: bytes) -> bytes:
    """Encode a command."""
    return b"*%d\r\n%s" % (len(words), b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words))


def set_head(key: bytes, size_bytes: int) -> bytes:
    """Encode a SET up to its value."""
    return b"*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$%d\r\n" % (len(key), key, size_bytes)


class RedisClient(StreamClient):
    """A call of several blocks is a pipeline of SETs or GETs. A put waits for `replicas`."""

    replicas = 0

    def encode(self, cell: Cell, slot: int) -> Messages:
        """Return the messages of a slot."""
        keys, size = self.keys(cell, slot), cell.size_bytes
        wait = command(b"WAIT", b"%d" % self.replicas, b"30000") if self.replicas else b""
        return Messages(
            put_marks=marks([set_head(key, size) for key in keys], wait),
            put_response=b"+OK\r\n" * len(keys) + (b":%d\r\n" % self.replicas if wait else b""),
            get_request=b"".join(command(b"GET", key) for key in keys),
            get_marks=marks([b"$%d\r\n" % size] * len(keys)),
            lookup_request=command(b"EXISTS", keys[0]),
            lookup_response=b":1\r\n",
        )


def connect(path: str, client: int, target: Mapping[str, Any], buffers: Buffers) -> RedisClient:  # noqa: ARG001  # common signature
    """Connect over TCP or TLS."""
    connected = RedisClient(client, open_stream(target))
    connected.replicas = target.get("copies", 1) - 1
    return connected
