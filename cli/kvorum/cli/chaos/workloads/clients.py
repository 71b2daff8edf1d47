"""Reach: how the clients of a run get to the cluster, and under which names they work there.

Patience: reading after a run what was acknowledged in it, for as long as it may take to come.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple, ParamSpec, TypeVar

from kvorum.cli.files.block_format import FINGERPRINT
from kvorum.client import AsyncClient, ClientSettings, MissReason, NamespacePolicy, Tls
from kvorum.core.errors import KvorumError
from kvorum.placement import DEFAULT_TENANT

P = ParamSpec("P")
T = TypeVar("T")

LOOKUP_S: Final = 2.0
"""Long: whether a block is there is one question, how fast the answer comes another."""
FETCH_S: Final = 5.0
RETRY_S: Final = 0.2
_ABSENT: Final = frozenset(
    {MissReason.NEVER_STORED, MissReason.EVICTED, MissReason.EXPIRED, MissReason.INVALIDATED}
)
"""What a node says of a block that is not there; anything else is about the node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientFactory:
    """A cluster as its clients see it.

    Attributes:
        endpoints: host:port of its nodes.
        zones: its zones.
        run: what the names of this run's namespaces begin with: histories are about keys that
            were absent at first.
        tls: certificates; None for plain text.
        tenant: who the clients are.
        token: the tenant's; None for an open cluster.
    """

    endpoints: tuple[str, ...]
    zones: tuple[str, ...]
    run: str = "chaos"
    tls: Tls | None = None
    tenant: str = DEFAULT_TENANT
    token: str | None = field(default=None, repr=False)

    def client(
        self,
        namespace: str,
        policy: NamespacePolicy,
        zone: str,
        history: Path | None,
        call_s: float,
    ) -> AsyncClient:
        """Return a client of one of the run's namespaces; zone and history may be missing."""
        return AsyncClient(
            self.endpoints,
            namespace=self.name(namespace),
            fingerprint=FINGERPRINT,
            policy=policy,
            zone=zone or None,
            tls=self.tls,
            token=self.token,
            settings=ClientSettings(
                history=None if history is None else str(history), call_deadline_s=call_s
            ),
        )

    def name(self, namespace: str) -> str:
        """Return the whole name of a namespace."""
        return f"{self.run}-{namespace}"


class ZoneClients:
    """A client in each zone, without a history: many of them write what one history can't explain.

    Attributes:
        clients: by zone.

    Args:
        reach: the cluster.
        namespace: where they write.
        policy: how it is kept.
        call_s: what one of their calls may take.
    """

    def __init__(
        self, reach: ClientFactory, namespace: str, policy: NamespacePolicy, call_s: float
    ) -> None:
        self.clients = [reach.client(namespace, policy, zone, None, call_s) for zone in reach.zones]

    async def start(self, patience_s: float) -> None:
        """Connect."""
        for client in self.clients:
            await client.connect(patience_s)

    async def close(self) -> None:
        """Disconnect."""
        for client in self.clients:
            await client.close()


@dataclass(frozen=True, slots=True)
class RetryWindow:
    """How long to ask again.

    Attributes:
        now_s: the time.
        end_s: until when.
    """

    now_s: Callable[[], float]
    end_s: float

    @property
    def is_over(self) -> bool:
        """Whether to take the last answer for what it is."""
        return self.now_s() > self.end_s

    async def call(self, act: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs) -> T:
        """Return what a call returns once it does not fail.

        Raises:
            KvorumError: it fails until the end.
        """
        while True:
            try:
                return await act(*args, **kwargs)
            except KvorumError:
                if self.is_over:
                    raise
                await asyncio.sleep(RETRY_S)


class PromptRead(NamedTuple):
    """What one client read of a prompt.

    Attributes:
        blocks: those that arrived.
        is_lost: whether some did not, and not because they made room for others.
    """

    blocks: list[bytes]
    is_lost: bool


@dataclass(frozen=True, slots=True)
class RetryingReader:
    """Reads prompts, patiently."""

    client: AsyncClient
    patience: RetryWindow

    async def read(self, tokens: Sequence[int], blocks: int) -> PromptRead:
        """Return the blocks of a prompt, which should have so many."""
        while True:
            hit = await self.client.lookup(tokens, budget_s=LOOKUP_S)
            fetched = await self.client.fetch(hit, deadline_s=FETCH_S) if hit else None
            found = [bytes(block) for block in fetched.blocks] if fetched else []
            is_evicted = hit.reason is MissReason.EVICTED
            if len(found) == blocks or is_evicted or self.patience.is_over:
                return PromptRead(found, is_lost=len(found) < blocks and not is_evicted)
            await asyncio.sleep(RETRY_S)

    async def has(self, tokens: Sequence[int]) -> bool:
        """Return whether any node promises the beginning of a prompt."""
        while True:
            hit = await self.client.lookup(tokens, budget_s=LOOKUP_S)
            if hit or hit.reason in _ABSENT or self.patience.is_over:
                return bool(hit)
            await asyncio.sleep(RETRY_S)
