"""Creates a chaos run's clients, and retries their reads during the final audit."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple, ParamSpec, TypeVar

from kvorum.client import AsyncClient, ClientSettings, MissReason, NamespacePolicy, Tls
from kvorum.core.errors import KvorumError
from kvorum.placement.cluster_file import DEFAULT_TENANT
from kvorum.tools.files.block_format import FINGERPRINT

P = ParamSpec("P")
T = TypeVar("T")

LOOKUP_S: Final = 2.0
"""Long, because the audit checks presence and not latency."""
FETCH_S: Final = 5.0
RETRY_S: Final = 0.2
ABSENT: Final = frozenset(
    {MissReason.NEVER_STORED, MissReason.EVICTED, MissReason.EXPIRED, MissReason.INVALIDATED}
)
"""Miss reasons that mean the block is absent, as opposed to a node failure."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientFactory:
    """Creates clients for one run.

    `run` prefixes its namespace names, because histories assume that keys start absent.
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
        *,
        host: str = "",
    ) -> AsyncClient:
        """Return a client of one of the run's namespaces; zone and history are optional."""
        return AsyncClient(
            self.endpoints,
            namespace=self.name(namespace),
            fingerprint=FINGERPRINT,
            policy=policy,
            zone=zone or None,
            tls=self.tls,
            token=self.token,
            settings=ClientSettings(
                history=None if history is None else str(history),
                call_deadline_s=call_s,
                report_usage=False,
                host=host,
            ),
        )

    def name(self, namespace: str) -> str:
        """Return a namespace's full name."""
        return f"{self.run}-{namespace}"


class ZoneClients:
    """One client per zone, without a history, which could not describe their conflicting writes."""

    def __init__(
        self, factory: ClientFactory, namespace: str, policy: NamespacePolicy, call_s: float
    ) -> None:
        self.clients = [
            factory.client(namespace, policy, zone, None, call_s) for zone in factory.zones
        ]

    async def start(self, timeout_s: float) -> None:
        """Connect."""
        for client in self.clients:
            await client.connect(timeout_s)

    async def close(self) -> None:
        """Disconnect."""
        for client in self.clients:
            await client.close()


@dataclass(frozen=True, slots=True)
class RetryWindow:
    """Retries until the clock `now_s` passes `end_s`."""

    now_s: Callable[[], float]
    end_s: float

    @property
    def is_over(self) -> bool:
        """Whether the window has ended."""
        return self.now_s() > self.end_s

    async def call(self, act: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs) -> T:
        """Retry a call until it succeeds.

        Raises:
            KvorumError: the last error, when the window ends.
        """
        while True:
            try:
                return await act(*args, **kwargs)
            except KvorumError:
                if self.is_over:
                    raise
                await asyncio.sleep(RETRY_S)


class PromptRead(NamedTuple):
    """The blocks that one client read; `is_lost` if others are missing and were not evicted."""

    blocks: list[bytes]
    is_lost: bool


@dataclass(frozen=True, slots=True)
class RetryingReader:
    """Reads prompts, retrying misses until the window ends."""

    client: AsyncClient
    retry_window: RetryWindow

    async def read(self, tokens: Sequence[int], blocks: int) -> PromptRead:
        """Read a prompt that should have `blocks` blocks."""
        while True:
            hit = await self.client.lookup(tokens, budget_s=LOOKUP_S)
            fetched = await self.client.fetch(hit, deadline_s=FETCH_S) if hit else None
            found = [bytes(block) for block in fetched.blocks] if fetched else []
            is_evicted = hit.reason is MissReason.EVICTED
            if len(found) == blocks or is_evicted or self.retry_window.is_over:
                return PromptRead(found, is_lost=len(found) < blocks and not is_evicted)
            await asyncio.sleep(RETRY_S)

    async def has(self, tokens: Sequence[int]) -> bool:
        """Return whether any node has the prompt's first block."""
        while True:
            hit = await self.client.lookup(tokens, budget_s=LOOKUP_S)
            if hit or hit.reason in ABSENT or self.retry_window.is_over:
                return bool(hit)
            await asyncio.sleep(RETRY_S)
