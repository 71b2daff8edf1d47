"""Benchmark client for Mooncake Store over TCP, with registered buffers."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Any, Final

import mooncake.store
import numpy as np

from kvorum.tools.bench.clients.base import Blocks, Buffers, Checksums, WrongBytesError, cut
from kvorum.tools.bench.results import MIB, Cell

_LOCAL_BUFFER_BYTES: Final = 64 * MIB


class MooncakeClient:
    """A client that contributes no memory; a separate process holds the data.

    Keys are new in every round, because Mooncake does not overwrite values.
    """

    def __init__(self, client: int, store: Any, buffers: Buffers, copies: int) -> None:  # noqa: ANN401  # it has no types
        self._name = f"bench-{client}"
        self._rounds = itertools.count()
        self._store = store
        self._config = mooncake.store.ReplicateConfig()
        self._config.replica_num = copies
        self._base = _address(buffers.target)
        self._cell = Cell(size_bytes=1, count=1)
        self._slots: Sequence[Blocks] = ()
        self._keys: list[list[str]] = []
        self._pointers: list[list[int]] = []
        self._checksums = Checksums()

    def open(self, cell: Cell, slots: Sequence[Blocks]) -> None:
        """Name new keys and remove the last ones."""
        for keys in self._keys:
            self._store.batch_remove(keys, True)
        number = next(self._rounds)
        self._cell, self._slots = cell, slots
        self._keys = [
            [f"{self._name}-{number}-{slot}-{at}" for at in range(cell.count)]
            for slot in range(len(slots))
        ]
        self._pointers = [[_address(block) for block in blocks] for blocks in slots]

    def put(self, slot: int) -> None:
        """Store the blocks."""
        if self._cell.crc:
            self._checksums.record(slot, self._slots[slot])
        keys, pointers, size = self._keys[slot], self._pointers[slot], self._cell.size_bytes
        if len(keys) > 1:
            codes = self._store.batch_put_from(keys, pointers, [size] * len(keys), self._config)
        else:
            codes = [self._store.put_from(keys[0], pointers[0], size, self._config)]
        if any(codes):
            raise RuntimeError(f"Mooncake put failed with code {min(codes)}")

    def locate(self) -> None:
        """Do nothing."""

    def get(self, slot: int, into: memoryview) -> Blocks:
        """Read the blocks into the caller's buffer, which is registered."""
        keys, size = self._keys[slot], self._cell.size_bytes
        if len(keys) > 1:
            pointers = [self._base + at * size for at in range(len(keys))]
            found = self._store.batch_get_into(keys, pointers, [size] * len(keys))
        else:
            found = [self._store.get_into(keys[0], self._base, size)]
        if list(found) != [size] * len(keys):
            raise RuntimeError(f"Mooncake get failed with code {min(found)}")
        blocks = cut(into, size)
        if self._cell.crc:
            self._checksums.check(slot, blocks)
        return blocks

    def lookup(self, slot: int) -> None:
        """Check that the first key exists."""
        if self._store.is_exist(self._keys[slot][0]) != 1:
            raise WrongBytesError("a stored key is missing from Mooncake")

    def load(self) -> None:
        """Check an absent key."""
        self._store.is_exist("none")

    def close(self) -> None:
        """Disconnect."""
        self._store.close()


def _address(view: memoryview) -> int:
    return int(np.frombuffer(view, dtype=np.uint8).ctypes.data)


def connect(path: str, client: int, target: Mapping[str, Any], buffers: Buffers) -> MooncakeClient:
    """Join the store.

    Raises:
        RuntimeError: setup or buffer registration failed.
    """
    store = mooncake.store.MooncakeDistributedStore()
    code = store.setup(
        "127.0.0.1", "P2PHANDSHAKE", 0, _LOCAL_BUFFER_BYTES, path, "", target["master"]
    )
    if code:
        raise RuntimeError(f"Mooncake setup failed with code {code}")
    for buffer in (buffers.source, buffers.target):
        code = store.register_buffer(_address(buffer), buffer.nbytes)
        if code:
            raise RuntimeError(f"Mooncake buffer registration failed with code {code}")
    return MooncakeClient(client, store, buffers, target["copies"])
