"""Enforces tenant and namespace quotas on the strong tier.

A tenant's quota is one budget per node for both tiers. Strong data is never evicted, so a write
that does not fit is rejected, and the eventual tier gets what the strong tier leaves.

The coordinator of a write passes a read barrier, then checks it against its replica and its own
writes in flight. Only writes that other zones coordinate at the same moment can exceed the quota.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, NoReturn

from kvorum.consensus.machines.control.namespaces import NamespaceEntry
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.consensus.machines.shard.manifests import MANIFESTS_MAX, Usage
from kvorum.consensus.machines.shard.named_values import (
    INLINE_BYTES_MAX,
    NAMED_BYTES_MAX,
    NAMED_MAX,
)
from kvorum.core.errors import KvorumError, QuotaError
from kvorum.node.control.cluster.group import Group
from kvorum.node.control.memory_budget import BLOCK_BYTES, VALUE_BYTES
from kvorum.node.engine.events.blocks import SetQuota
from kvorum.node.runtime.driver import EngineClient
from kvorum.system import periodic

_LOG: Final = logging.getLogger(__name__)

_SHARE_S: Final = 1.0


def strong_usage(machine: ShardMachine, entry: NamespaceEntry) -> Usage:
    """Return a namespace's blocks in a shard, and the bytes of its blocks and named values."""
    blocks = machine.manifests.usage(entry.number)
    named_bytes = machine.named.usage_bytes(entry.number, entry.generation)
    return blocks._replace(size_bytes=blocks.size_bytes + named_bytes)


def state_bytes(machine: ShardMachine) -> int:
    """Return the memory that a shard's manifests and named values take."""
    named = machine.named.stored_bytes + len(machine.named) * VALUE_BYTES
    return named + len(machine.manifests) * BLOCK_BYTES


class StrongQuotas:
    """Admits strong-tier writes.

    Args:
        group: the shard's group.
        namespaces: returns all live namespaces.
        quotas: bytes per node by tenant; read at every check.
        state_bytes_max: the limit on `state_bytes`.
    """

    def __init__(
        self,
        group: Group[ShardMachine],
        namespaces: Callable[[], Iterable[NamespaceEntry]],
        quotas: Callable[[], Mapping[str, int]],
        state_bytes_max: float = math.inf,
    ) -> None:
        self._state_bytes_max = state_bytes_max
        self._group = group
        self._namespaces = namespaces
        self._quotas = quotas
        self._reserved = Counter[int]()

    @property
    def is_full(self) -> bool:
        """Whether the shard's state has no room for another block or named value."""
        machine = self._group.machine
        return (
            self.state_error() is not None
            or len(machine.manifests) >= MANIFESTS_MAX
            or len(machine.named) >= NAMED_MAX
            or machine.named.stored_bytes + 2 * INLINE_BYTES_MAX > NAMED_BYTES_MAX
        )

    def state_error(self) -> QuotaError | None:
        """Return the error for a write that adds to the state, if that is at its limit."""
        if state_bytes(self._group.machine) < self._state_bytes_max:
            return None
        return QuotaError(
            "the strong tier's state has reached its share of the node's memory",
            field="memory_limit",
            limit=f"{self._state_bytes_max} bytes",
            hint="delete strong data, raise memory_limit or add a shard",
        )

    async def refresh(self, entry: NamespaceEntry, timeout_s: float) -> None:
        """If a quota applies, wait until the usage includes every acknowledged write."""
        if entry.policy.quota_bytes or entry.tenant in self._quotas():
            await self._group.barrier(max(timeout_s, 0.001))

    def room_bytes(self, entry: NamespaceEntry) -> float:
        """Return how much a namespace may still grow; infinite without a quota."""
        return min((room for room, _, _ in self._limits(entry)), default=float("inf"))

    def error(self, entry: NamespaceEntry) -> QuotaError:
        """Return the error that names the quota with the least room. There must be one."""
        _, name, quota_bytes = min(self._limits(entry))
        return QuotaError(
            f"quota of {name} exceeded on the strong tier",
            field="quota_bytes",
            limit=f"{quota_bytes} bytes per node",
            hint="delete strong data or raise the quota",
        )

    @contextmanager
    def reserve(self, entry: NamespaceEntry, grown_bytes: int) -> Iterator[None]:
        """Count a write while it is in flight, or raise `QuotaError` if it does not fit."""
        grown_bytes = max(grown_bytes, 0)
        if grown_bytes and grown_bytes > self.room_bytes(entry):
            raise self.error(entry)
        self._reserved[entry.number] += grown_bytes
        try:
            yield
        finally:
            self._reserved[entry.number] -= grown_bytes
            if not self._reserved[entry.number]:
                del self._reserved[entry.number]

    def _limits(self, entry: NamespaceEntry) -> Iterator[tuple[int, str, int]]:
        """Yield the room, name and size of each quota that applies."""
        if quota := entry.policy.quota_bytes:
            yield quota - self._used_bytes(entry), f"namespace {entry.name}", quota
        if quota := self._quotas().get(entry.tenant, 0):
            yield quota - self._tenant_bytes(entry.tenant), f"tenant {entry.tenant}", quota

    def _used_bytes(self, entry: NamespaceEntry) -> int:
        return strong_usage(self._group.machine, entry).size_bytes + self._reserved[entry.number]

    def _tenant_bytes(self, tenant: str) -> int:
        return sum(self._used_bytes(one) for one in self._in_use() if one.tenant == tenant)

    def _in_use(self) -> list[NamespaceEntry]:
        """Return the namespaces that have strong data in this shard, or a write in flight."""
        machine = self._group.machine
        numbers = {*machine.manifests.namespaces(), *machine.named.namespaces(), *self._reserved}
        return [one for one in self._namespaces() if one.number in numbers] if numbers else []

    def arena_quotas(self) -> dict[str, int]:
        """Return what the strong tier leaves of each quota; at least 1, because 0 is no limit."""
        quotas = self._quotas()
        used = Counter[str]()
        for entry in self._in_use() if quotas else ():
            if entry.tenant in quotas:
                used[entry.tenant] += self._used_bytes(entry)
        return {tenant: max(quota - used[tenant], 1) for tenant, quota in quotas.items()}


class ArenaQuotas:
    """Keeps each tenant's quota in the arena at what its strong data leaves."""

    def __init__(self, strong: Callable[[], StrongQuotas], driver: EngineClient) -> None:
        self._strong = strong
        self._driver = driver

    async def run(self) -> NoReturn:
        """Run until cancelled. Every quota is repeated, because the control view sets them too."""
        limited = set[str]()
        while True:
            await periodic.tick(_SHARE_S)
            quotas = self._strong().arena_quotas()
            limited |= quotas.keys()
            try:
                if limited:
                    await self._driver.apply_all([SetQuota(x, quotas.get(x, 0)) for x in limited])
                limited = set(quotas)
            except KvorumError as error:
                _LOG.warning("failed to update the arena quotas: %s", error)
