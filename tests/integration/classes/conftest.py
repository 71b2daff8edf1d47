"""Clusters shared by the tests in this directory, and the seed of each test."""

from __future__ import annotations

import os
import secrets
import zlib
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Protocol

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, Fingerprint
from kvorum.v1 import cache_pb2
from tests.integration.support.clusters import MIB, ProxiedCluster, proxied_cluster
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, TENSORS, draw_bytes
from tests.integration.support.wire import Block, Scope, Wire


class Connect(Protocol):
    """Makes clients of a cluster that are closed when the test ends."""

    def __call__(
        self,
        endpoints: tuple[str, ...],
        namespace: str,
        fingerprint: Fingerprint = TENSORS,
        **options: Any,
    ) -> Client: ...


@pytest.fixture
def seed(request: pytest.FixtureRequest) -> int:
    """The seed of all randomness in a test; `KVORUM_SEED` selects another."""
    # Tests share nodes and search their memory for drawn bytes, so each needs its own seed.
    value = int(os.environ.get("KVORUM_SEED") or zlib.crc32(request.node.name.encode()) >> 1)
    print(f"repeat with KVORUM_SEED={value}")  # noqa: T201  # shown when the test fails
    return value


@pytest.fixture
def name() -> str:
    """A namespace's name that no other test uses."""
    return f"test-{secrets.token_hex(8)}"


@pytest.fixture(scope="package")
def cluster() -> Iterator[LocalCluster]:
    """Three zones of one node each; tests must not inject faults."""
    with LocalCluster(LocalSettings(zones=3, memory_bytes=128 * MIB)) as running:
        yield running


@pytest.fixture(scope="package")
def single() -> Iterator[LocalCluster]:
    """A cluster of one node; tests must not inject faults."""
    with LocalCluster(LocalSettings(zones=1, memory_bytes=128 * MIB)) as running:
        yield running


@pytest.fixture(scope="package")
def wire(single: LocalCluster) -> Iterator[Wire]:
    """A raw gRPC connection to the node of `single`."""
    with Wire(single.endpoints[0]) as opened:
        yield opened


@pytest.fixture
def scope(wire: Wire, name: str, seed: int) -> Iterator[Scope]:
    """A namespace with one block; checks afterwards that it and the node are unaffected."""
    made = wire.create(name, OPAQUE)
    block = Block(draw_bytes(64, seed, 77), draw_bytes(10_000, seed, 77))
    assert [r.outcome for r in wire.put(made, [block])] == [cache_pb2.PUT_OUTCOME_STORED]
    before = wire.status()
    yield made
    assert bytes(wire.get_blocks(made, [block])[0].data) == block.payload
    eventually(
        lambda: wire.status().staged_bytes,
        "memory comes back",
        holds=lambda staged: staged == before.staged_bytes,
    )
    assert wire.status().answerer.incarnation == before.answerer.incarnation


@pytest.fixture(scope="package")
def shared_proxied(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedCluster]:
    """Three zones of one node behind fault proxies."""
    directory: Path = tmp_path_factory.mktemp("proxied")
    with proxied_cluster(directory, zones=3, memory_bytes=64 * MIB) as running:
        yield running


@pytest.fixture
def proxied(shared_proxied: ProxiedCluster) -> Iterator[ProxiedCluster]:
    """The cluster behind proxies, healthy at the start and healed at the end."""
    try:
        yield shared_proxied
    finally:
        shared_proxied.heal()
        for process in shared_proxied.processes.values():
            process.resume()


@pytest.fixture
def connect() -> Iterator[Connect]:
    """Make clients that are closed at the end of the test."""
    with ExitStack() as stack:

        def make(
            endpoints: tuple[str, ...],
            namespace: str,
            fingerprint: Fingerprint = TENSORS,
            **options: Any,
        ) -> Client:
            client = Client(endpoints, namespace=namespace, fingerprint=fingerprint, **options)
            return stack.enter_context(client)

        yield make
