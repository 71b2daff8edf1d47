"""Admission limits on bytes held and connections, in total and per tenant."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Final

from kvorum.core.errors import OverloadedError

RETRY_AFTER_S: Final = 0.05
TENANT_RESERVE: Final = 8
"""One tenant may use at most 7/8 of the connections and of the granted bytes."""
_NAME: Final = "granted_bytes_max"


@dataclass(slots=True)
class ByteLimit:
    """A limit on bytes held at one time; `name` is the setting reported in errors."""

    name: str
    limit: int
    held: int = 0

    def check(self, size: int) -> None:
        """Raise `OverloadedError` if `size` more bytes would exceed the limit.

        A sole holder may exceed it, so that a large part is not rejected forever.
        """
        if self.held and self.held + size > self.limit:
            raise OverloadedError(
                f"{self.name} exceeded: {self.held} bytes in use, {size} more requested",
                field=f"bulk.{self.name}",
                limit=f"{self.limit} bytes",
                retry_after_s=RETRY_AFTER_S,
            )


class TenantConnections:
    """Counts authenticated connections per tenant, so that no tenant takes all of them."""

    def __init__(self, connections_max: int) -> None:
        self._limit = connections_max - connections_max // TENANT_RESERVE
        self._connections: Counter[str] = Counter()

    def enter(self, tenant: str) -> None:
        """Count a connection; raise `OverloadedError` if its tenant is at the limit."""
        held = self._connections[tenant]
        if held >= self._limit:
            raise OverloadedError(
                f"too many connections for this tenant: {held}",
                field="bulk.connections_max",
                limit=f"{self._limit} connections per tenant",
                retry_after_s=RETRY_AFTER_S,
            )
        self._connections[tenant] = held + 1

    def leave(self, tenant: str) -> None:
        """Stop counting a closed connection."""
        self._connections[tenant] -= 1
        if not self._connections[tenant]:
            del self._connections[tenant]


class GrantLimit(ByteLimit):
    """Limits the arena bytes held by reads, writes and views, in total and per tenant."""

    __slots__ = ("_of_tenant", "tenant_limit")

    def __init__(self, limit: int) -> None:
        super().__init__(_NAME, limit)
        self.tenant_limit = limit - limit // TENANT_RESERVE
        self._of_tenant: dict[str, int] = {}

    def check_for(self, tenant: str, size: int) -> None:
        """Like `check`, but also apply the tenant's limit."""
        held = self._of_tenant.get(tenant, 0)
        if held and held + size > self.tenant_limit:
            raise OverloadedError(
                f"tenant grant limit exceeded: {held} bytes in use, {size} more requested",
                field=f"bulk.{_NAME}",
                limit=f"{self.tenant_limit} bytes per tenant",
                retry_after_s=RETRY_AFTER_S,
            )
        if self.held + size > self.limit:
            self.check(size)

    def is_tight(self, tenant: str, size: int) -> bool:
        """Whether `size` more bytes would exceed either limit."""
        of_tenant = self._of_tenant.get(tenant, 0)
        return self.held + size > self.limit or of_tenant + size > self.tenant_limit

    def store_bytes(self, tenant: str) -> int:
        """Return how much one store should reserve at a time.

        That is half of what is free beyond half of the limit, which stays for reads and for stores
        in small windows.
        """
        room = min(self.limit - self.held, self.tenant_limit - self._of_tenant.get(tenant, 0))
        return max(room - self.tenant_limit // 2, 0) // 2

    def acquire(self, tenant: str, size: int) -> None:
        """Charge bytes to a tenant."""
        self.held += size
        self._of_tenant[tenant] = self._of_tenant.get(tenant, 0) + size

    def release(self, tenant: str, size: int) -> None:
        """Release bytes charged to a tenant."""
        self.held -= size
        left = self._of_tenant.get(tenant, 0) - size
        if left:
            self._of_tenant[tenant] = left
        else:
            self._of_tenant.pop(tenant, None)
