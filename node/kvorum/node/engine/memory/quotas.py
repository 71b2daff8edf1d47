"""The quotas of namespaces and tenants, which `Reservations` and `DiskQuotas` enforce."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from operator import attrgetter

from kvorum.core.errors import QuotaError
from kvorum.node.engine.events.blocks import SetQuota
from kvorum.node.engine.events.tiers import SetColdCapacity
from kvorum.node.engine.index.namespaces import Namespace, Namespaces, TenantUsage


@dataclass(frozen=True, slots=True)
class Quota:
    """A byte limit on a namespace or tenant.

    Attributes:
        scope: "namespace" or "tenant".
        field: the setting that defines the limit.
        disk_limit_bytes: the same share of the cold tier as `limit_bytes` is of the arena; 0 if
            there is no cold tier, or the share is all of it.
        namespaces: the namespaces covered.
        usage: what they take together.
    """

    scope: str
    field: str
    limit_bytes: int
    disk_limit_bytes: int
    namespaces: tuple[Namespace, ...]
    usage: Namespace | TenantUsage

    def largest_first(self) -> list[Namespace]:
        """Return the namespaces in eviction order."""
        return sorted(self.namespaces, key=attrgetter("used_bytes"), reverse=True)

    @property
    def owner(self) -> tuple[str, str]:
        """The tenant and the namespace's name, which is empty for a tenant's quota."""
        name = self.namespaces[0].record.id
        return name.tenant, name.name if self.scope == "namespace" else ""

    @property
    def disk_bytes(self) -> int:
        """What the namespaces take in the cold tier."""
        return self.usage.disk_bytes

    def disk_excess_bytes(self, need: int) -> int:
        """Return what must leave the cold tier for `need` more bytes to fit."""
        if not self.disk_limit_bytes:
            return 0
        return max(self.disk_bytes + need - self.disk_limit_bytes, 0)

    def has_room(self, need: int) -> bool:
        """Whether `need` more bytes fit the quota."""
        return self._held_bytes() + need <= self.limit_bytes

    def could_fit(self, need: int) -> bool:
        """Whether `need` more bytes would fit after evicting all visible blocks."""
        return self.usage.staged_bytes + need <= self.limit_bytes

    def error(self, need: int) -> QuotaError:
        """Return the error for a rejected request of `need` bytes."""
        return QuotaError(
            f"{self.scope} quota exceeded: {self._held_bytes()} bytes in use, {need} more "
            "requested",
            field=self.field,
            limit=f"{self.limit_bytes} bytes",
        )

    def _held_bytes(self) -> int:
        return self.usage.used_bytes + self.usage.staged_bytes


class Quotas:
    """The namespace and tenant quotas of one engine."""

    def __init__(self, namespaces: Namespaces, arena_bytes: int) -> None:
        self._namespaces = namespaces
        self._tenants: dict[str, int] = {}
        self._arena_bytes = arena_bytes
        self.disk_capacity_bytes = 0
        self._built_for: tuple[Namespace, ...] | None = None  # None after a change of a limit
        self._all: tuple[Quota, ...] = ()
        self._by_tenant: dict[str, Quota] = {}

    def set_cold_capacity(self, event: SetColdCapacity) -> None:
        """Set the size of the cold tier."""
        if event.capacity_bytes != self.disk_capacity_bytes:
            self.disk_capacity_bytes, self._built_for = event.capacity_bytes, None

    def set(self, event: SetQuota) -> None:
        """Set or clear a tenant's quota."""
        if event.quota_bytes != self._tenants.pop(event.tenant, 0):
            self._built_for = None
        if event.quota_bytes:
            self._tenants[event.tenant] = event.quota_bytes

    def of(self, namespace: Namespace) -> list[Quota]:
        """Return the quotas that apply to a namespace, usually none."""
        found = []
        if namespace.record.policy.quota_bytes:
            found.append(self._of_namespace(namespace))
        tenant = namespace.record.id.tenant
        if tenant in self._tenants:
            self._build()
            if tenant in self._by_tenant:  # otherwise all its namespaces are deleted
                found.append(self._by_tenant[tenant])
        return found

    def all(self) -> tuple[Quota, ...]:
        """Return every quota that covers a namespace, those of tenants last.

        It is the same tuple until a namespace's record or a limit changes.
        """
        self._build()
        return self._all

    def _build(self) -> None:
        live = self._namespaces.live()
        if live is self._built_for:
            return
        own, covered = [], defaultdict(list)
        for namespace in live:
            if namespace.record.policy.quota_bytes:
                own.append(self._of_namespace(namespace))
            if namespace.record.id.tenant in self._tenants:
                covered[namespace.record.id.tenant].append(namespace)
        self._by_tenant = {name: self._of_tenant(name, (*x,)) for name, x in covered.items()}
        self._all, self._built_for = (*own, *self._by_tenant.values()), live

    def _of_namespace(self, namespace: Namespace) -> Quota:
        limit = namespace.record.policy.quota_bytes
        field = "namespace.policy.quota_bytes"
        return Quota("namespace", field, limit, self._disk_share(limit), (namespace,), namespace)

    def _of_tenant(self, tenant: str, covered: tuple[Namespace, ...]) -> Quota:
        limit, usage = self._tenants[tenant], covered[0].tenant_usage
        return Quota("tenant", "tenant.quota_bytes", limit, self._disk_share(limit), covered, usage)

    def _disk_share(self, limit_bytes: int) -> int:
        if limit_bytes >= self._arena_bytes:
            return 0
        return -(
            -limit_bytes * self.disk_capacity_bytes // self._arena_bytes
        )  # up, because 0 is no limit
