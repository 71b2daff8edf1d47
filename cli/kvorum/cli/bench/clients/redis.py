"""Benchmark client for Redis, using redis-py with hiredis."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
import redis

from kvorum.cli.bench.clients.base import Blocks, Buffers, Checksums, WrongBytesError, cut
from kvorum.cli.bench.results import Cell

_TIMEOUT_S: Final = 60.0


class RedisClient:
    """One connection. A call of several blocks is one MSET or MGET.

    Keys are overwritten in every round, so that the server reuses memory like a full cache.
    """

    def __init__(self, client: int, connection: redis.Redis) -> None:
        self._name = f"bench-{client}"
        self._connection = connection
        self._cell = Cell(size_bytes=1, count=1)
        self._slots: Sequence[Blocks] = ()
        self._keys: list[list[str]] = []
        self._checksums = Checksums()

    def open(self, cell: Cell, slots: Sequence[Blocks]) -> None:
        """Generate the keys, deleting those of a differently shaped cell."""
        if (cell.size_bytes, cell.count) != (self._cell.size_bytes, self._cell.count):
            for keys in self._keys:
                self._connection.delete(*keys)
            self._keys = [
                [f"{self._name}-{slot}-{at}" for at in range(cell.count)]
                for slot in range(len(slots))
            ]
        self._cell, self._slots = cell, slots

    def put(self, slot: int) -> None:
        """Store the blocks."""
        blocks, keys = self._slots[slot], self._keys[slot]
        if self._cell.crc:
            self._checksums.record(slot, blocks)
        if len(keys) > 1:
            self._connection.mset(dict(zip(keys, blocks, strict=True)))
        else:
            self._connection.set(keys[0], blocks[0])

    def locate(self) -> None:
        """Do nothing."""

    def get(self, slot: int, into: memoryview) -> Blocks:
        """Read the blocks and copy the returned `bytes` into the buffer."""
        keys, blocks = self._keys[slot], cut(into, self._cell.size_bytes)
        values: Any = (
            self._connection.mget(keys) if len(keys) > 1 else [self._connection.get(keys[0])]
        )
        for block, value in zip(blocks, values, strict=True):
            if not isinstance(value, bytes) or len(value) != block.nbytes:
                raise WrongBytesError(f"unexpected value from Redis: {value!r:.40}")
            np.copyto(np.frombuffer(block, dtype=np.uint8), np.frombuffer(value, dtype=np.uint8))
        if self._cell.crc:
            self._checksums.check(slot, blocks)
        return blocks

    def lookup(self, slot: int) -> None:
        """EXISTS."""
        if self._connection.exists(self._keys[slot][0]) != 1:
            raise WrongBytesError("a stored key is missing from Redis")

    def load(self) -> None:
        """PING."""
        self._connection.ping()

    def close(self) -> None:
        """Disconnect."""
        self._connection.close()


def connect(path: str, client: int, target: Mapping[str, Any], buffers: Buffers) -> RedisClient:  # noqa: ARG001  # common signature
    """Connect over TCP."""
    connection = redis.Redis("127.0.0.1", target["port"], socket_timeout=_TIMEOUT_S)
    return RedisClient(client, connection)
