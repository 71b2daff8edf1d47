"""Benchmark client for Kvorum, with one chain of blocks per call.

It also runs with the client library of a baseline, so it uses only the public API.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np

from kvorum.client import Client, ClientSettings, Fingerprint, Hit, KvView, NamespacePolicy, Tls
from kvorum.core.errors import UnavailableError
from kvorum.tools.bench.clients.base import Blocks, Buffers, cut
from kvorum.tools.bench.results import Cell

BLOCK_TOKENS: Final = 16
FINGERPRINT: Final = Fingerprint(
    model="kvorum/bench",
    weights_revision="1",
    tokenizer="none",
    adapter="none",
    kv_dtype="uint8",
    layout="opaque",
    layers=1,
    kv_heads=1,
    head_size=1,
    rope="none",
    tp_size=1,
    pp_size=1,
    cp_size=1,
    block_tokens=BLOCK_TOKENS,
    codec_class="lossless",
)
TRANSPORTS: Final = {
    "grpc": "grpc",
    "tcp": "tcp",
    "tls": "tcp",
    "unix": "unix",
    "shm_copy": "shm",
    "shm_view": "shm",
}
"""The `ClientSettings.transport` of each path."""
_CALL_S: Final = 30.0
_POLL_S: Final = 0.01
_LEASE_S: Final = 10.0

Chain = np.ndarray[tuple[int, ...], np.dtype[np.uint32]]


def wait_for_copies(client: Client, tokens: Chain, copies: int) -> None:
    """Poll until each block of a prompt is in that many zones; raises `UnavailableError`."""
    started_s = time.monotonic()
    while any(len(block.zones) < copies for block in client.stat(tokens)):
        waited_s = time.monotonic() - started_s
        if waited_s > _CALL_S:
            raise UnavailableError(f"the second copy did not arrive within {_CALL_S:g} s")
        time.sleep(max(_POLL_S, waited_s / 20))


class KvorumClient:
    """Uses new chains in every round, because storing an existing block transfers nothing."""

    copies = 1

    def __init__(self, path: str, client: Client) -> None:
        self._transport = TRANSPORTS[path]
        self._client = client
        self._cell = Cell(size_bytes=1, count=1)
        self._tokens = 0
        self._slots: Sequence[Blocks] = ()
        self._chains: list[Chain] = []
        self._hits: list[Hit] = []

    def open(self, cell: Cell, slots: Sequence[Blocks]) -> None:
        """Delete the previous chains and generate new ones.

        Otherwise the eviction policy might keep old blocks that were read and evict the new ones.
        """
        for chain in self._chains:
            self._client.delete(chain)
        self._cell, self._slots = cell, slots
        self._tokens = cell.count * self._client.fingerprint.block_tokens
        self.renew()

    def renew(self) -> None:
        """Generate new chains, and leave the previous ones to be evicted."""
        size_bytes = 4 * self._tokens
        self._chains = [
            np.frombuffer(secrets.token_bytes(size_bytes), dtype=np.uint32) for _ in self._slots
        ]
        self._hits = []

    def put(self, slot: int) -> None:
        """Store the blocks, and wait for their copies."""
        result = self._client.store(self._chains[slot], self._source(slot), deadline_s=_CALL_S)
        stored = result.stored
        if self.copies > 1:
            # A slow store is repeated at the other replica, which may already have its blocks.
            stored += result.already_stored
        if stored != self._cell.count:
            raise RuntimeError(f"{stored} of {self._cell.count} stored: {result.errors}")
        if self.copies > 1:
            wait_for_copies(self._client, self._chains[slot], self.copies)

    def locate(self) -> None:
        """Look up every chain without leases, which would block the eviction of old blocks."""
        self._hits = [self._found(slot) for slot in range(len(self._chains))]

    def get(self, slot: int, into: memoryview) -> Blocks:
        """Fetch into the caller's buffer and check that the intended transport was used."""
        destination = self._destination(into)
        fetched = self._client.fetch(self._hits[slot], into=destination, deadline_s=_CALL_S)
        if fetched.tokens != self._tokens:
            raise RuntimeError(f"expected {self._cell.count} blocks, got {fetched!r}")
        if set(fetched.bytes_by_transport) != {self._transport}:
            raise RuntimeError(f"expected {self._transport}, got {fetched.bytes_by_transport}")
        return cut(into, self._cell.size_bytes)

    def lookup(self, slot: int) -> None:
        """Look up the chain of a slot."""
        self._found(slot)

    def load(self) -> None:
        """Request every node's status and look up absent blocks."""
        self._client.status()
        nowhere = np.frombuffer(secrets.token_bytes(4 * BLOCK_TOKENS * 16), dtype=np.uint32)
        self._client.lookup(nowhere, budget_s=_CALL_S, lease_s=0.0)

    def close(self) -> None:
        """Disconnect."""
        self._client.close()

    def _source(self, slot: int) -> Any:  # noqa: ANN401  # whatever `store` takes
        return self._slots[slot]

    def _destination(self, into: memoryview) -> Any:  # noqa: ANN401  # whatever `fetch` takes
        return into

    def _found(self, slot: int, lease_s: float = 0.0) -> Hit:
        hit = self._client.lookup(self._chains[slot], budget_s=_CALL_S, lease_s=lease_s)
        if hit.tokens != self._tokens:
            found = f"{len(hit.blocks)} of {self._cell.count} stored blocks"
            raise RuntimeError(f"{found} were found in slot {slot}: {hit.reason!r}")
        return hit


class KvorumViewClient(KvorumClient):
    """Reads blocks through zero-copy views."""

    def __init__(self, path: str, client: Client) -> None:
        super().__init__(path, client)
        self._view: KvView | None = None

    def open(self, cell: Cell, slots: Sequence[Blocks]) -> None:
        """Close the last view and generate new chains."""
        self._close_view()
        super().open(cell, slots)

    def locate(self) -> None:
        """Look up every chain, with leases that protect the viewed blocks."""
        self._hits = [self._found(slot, _LEASE_S) for slot in range(len(self._chains))]

    def get(self, slot: int, into: memoryview) -> Blocks:  # noqa: ARG002  # nothing is copied
        """Close the last view and open one of this slot."""
        self._close_view()
        view = self._view = self._client.view(self._hits[slot], verify=self._cell.crc)
        if view.tokens != self._tokens or not view.shared:
            raise RuntimeError(f"expected a shared view of {self._cell.count} blocks, got {view!r}")
        view.check()
        return [block.reshape(-1).view(np.uint8).data for block in view.blocks]

    def close(self) -> None:
        """Close the last view and disconnect."""
        self._close_view()
        super().close()

    def _close_view(self) -> None:
        if self._view is not None:
            self._view.close()
            self._view = None


def open_client(
    path: str, target: Mapping[str, Any], namespace: str, fingerprint: Fingerprint
) -> Client:
    """Return a client that is connected over the transport of a path."""
    made = Client(
        target["endpoints"],
        namespace=namespace,
        fingerprint=fingerprint,
        policy=NamespacePolicy(replicas=target.get("copies", 1)),
        settings=ClientSettings(transport=TRANSPORTS[path]),
        tls=Tls.from_files(**target["tls"]) if "tls" in target else None,
    )
    made.connect(_CALL_S)
    return made


def connect(path: str, client: int, target: Mapping[str, Any], buffers: Buffers) -> KvorumClient:  # noqa: ARG001  # common signature
    """Connect over the transport of a path."""
    made = open_client(path, target, "bench", FINGERPRINT)
    connected = (KvorumViewClient if path == "shm_view" else KvorumClient)(path, made)
    connected.copies = target.get("copies", 1)
    return connected
