"""Clusters for the engines' tests, and clients that end with their test."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator
from typing import Any, Final, Protocol

import pytest

torch = pytest.importorskip("torch")

from kvorum.client import Client, ClientSettings, Fingerprint  # noqa: E402
from kvorum.tools.local.cluster import LocalCluster, LocalSettings  # noqa: E402

LONG_TIMEOUTS: Final = ClientSettings(lookup_budget_s=10.0)
"""Long timeouts, because a shared machine may stall any process; stalls are not tested here."""

_numbers = itertools.count()


class OpenClient(Protocol):
    """A factory of clients."""

    def __call__(
        self,
        fingerprint: Fingerprint,
        *,
        endpoints: Any = None,
        namespace: str | None = None,
        settings: ClientSettings = LONG_TIMEOUTS,
    ) -> Client:
        """Open a client, by default of the shared cluster and in a namespace of its own."""


@pytest.fixture(scope="package", autouse=True)
def one_thread() -> None:
    """Limit torch to one thread: tiny models gain nothing from a second, which busy-waits."""
    torch.set_num_threads(1)


@pytest.fixture(scope="package")
def cluster() -> Iterator[LocalCluster]:
    """One node in its own process, shared by all tests that inject no faults."""
    with LocalCluster(LocalSettings(zones=1, memory_bytes=256 << 20)) as running:
        yield running


@pytest.fixture
def fragile_cluster() -> Iterator[LocalCluster]:
    """One node that a test may stop or kill."""
    with LocalCluster(LocalSettings(zones=1, memory_bytes=32 << 20)) as running:
        yield running


@pytest.fixture
def open_client(cluster: LocalCluster) -> Iterator[OpenClient]:
    """Open clients; the end of the test closes them."""
    with contextlib.ExitStack() as stack:

        def opened(
            fingerprint: Fingerprint,
            *,
            endpoints: Any = None,
            namespace: str | None = None,
            settings: ClientSettings = LONG_TIMEOUTS,
        ) -> Client:
            return stack.enter_context(
                Client(
                    endpoints or cluster.endpoints,
                    namespace=namespace or f"engine-{next(_numbers)}",
                    fingerprint=fingerprint,
                    settings=settings,
                )
            )

        yield opened


@pytest.fixture
def serve(open_client):
    """Return a factory of generators; those with equal fingerprints share a client."""
    from kvorum.client.engines.transformers import fingerprint_of  # noqa: PLC0415  # needs torch
    from tests.engines.transformers.tiny import BLOCK_TOKENS, generator_of  # noqa: PLC0415

    clients = {}
    with contextlib.ExitStack() as stack:

        def create(model, fingerprint=None, **settings):
            fingerprint = fingerprint or fingerprint_of(model, block_tokens=BLOCK_TOKENS)
            if fingerprint not in clients:
                clients[fingerprint] = open_client(fingerprint)
            return stack.enter_context(generator_of(model, clients[fingerprint], **settings))

        yield create
