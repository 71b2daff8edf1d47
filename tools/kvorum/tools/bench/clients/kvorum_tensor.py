"""Benchmark client for Kvorum that moves a prompt as one tensor, as an engine does.

A block is then not one buffer, but a run in each layer and head.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from kvorum.client import Client
from kvorum.client.buffers.tensors import Array
from kvorum.core.layout import BlockLayout
from kvorum.tools.bench.clients.base import Blocks, Buffers
from kvorum.tools.bench.clients.kvorum import KvorumClient, open_client
from kvorum.tools.bench.cluster import MODELS
from kvorum.tools.bench.results import Cell


class TensorClient(KvorumClient):
    """Has a namespace for each model, and selects it by the size of a cell's blocks."""

    def __init__(self, path: str, clients: Sequence[Client]) -> None:
        super().__init__(path, clients[0])
        self._clients = {BlockLayout.of(one.fingerprint).part_bytes: one for one in clients}
        self._tensors: list[Array] = []

    def open(self, cell: Cell, slots: Sequence[Blocks]) -> None:
        """Delete the previous prompts, and turn the bytes of each slot into a tensor."""
        super().open(cell, ())
        self._client = self._clients[cell.size_bytes]
        super().open(cell, slots)
        self._tensors = [self._as_tensor(memoryview(b"".join(blocks))) for blocks in slots]

    def close(self) -> None:
        """Disconnect."""
        for client in self._clients.values():
            client.close()

    def _source(self, slot: int) -> Array:
        return self._tensors[slot]

    def _destination(self, into: memoryview) -> Array:
        return self._as_tensor(into)

    def _as_tensor(self, data: memoryview) -> Array:
        shape = BlockLayout.of(self._client.fingerprint).sequence_shape(self._cell.count)
        return np.frombuffer(data, np.uint16).reshape(shape)


def connect(path: str, client: int, target: Mapping[str, Any], buffers: Buffers) -> TensorClient:  # noqa: ARG001  # common signature
    """Connect over the transport of a path."""
    clients = [open_client(path, target, name, model) for name, model in MODELS.items()]
    connected = TensorClient(path, clients)
    connected.copies = target.get("copies", 1)
    return connected
