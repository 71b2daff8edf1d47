"""Bounds: bytes that are held at one time, up to a limit.

Tenants: how many connections each has, so that none keeps the others out.

Granted: arena bytes that readers, writers and views hold, of all tenants and of each.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Final

from kvorum.core.errors import OverloadedError

RETRY_AFTER_S: Final = 0.05
TENANT_RESERVE: Final = 8
"""No tenant gets the last one of so many parts of all connections, or of granted bytes."""
_NAME: Final = "granted_bytes_max"


@dataclass(slots=True)
class Bound:
    """Bytes that are held at one time, up to a limit.

    Attributes:
        name: the setting, for the error.
        limit: bytes.
        held: bytes held now.
    """

    name: str
    limit: int
    held: int = 0

    def check(self, size: int) -> None:
        """Check that so many bytes more may be held.

        One holder may pass the limit if it is alone: a part must not be too large for ever.

        Raises:
            OverloadedError: they may not.
        """
        if self.held and self.held + size > self.limit:
            raise OverloadedError(
                f"{self.held} bytes are held",
                field=f"bulk.{self.name}",
                limit=f"{self.limit} bytes",
                retry_after_s=RETRY_AFTER_S,
            )


class Tenants:
    """The connections that showed a session, by tenant.

    Args:
        connections_max: connections at one time, of all tenants.
    """

    def __init__(self, connections_max: int) -> None:
        self._limit = connections_max - connections_max // TENANT_RESERVE
        self._connections: Counter[str] = Counter()

    def enter(self, tenant: str) -> None:
        """Count a connection that showed a session.

        Raises:
            OverloadedError: its tenant has as many as it may.
        """
        held = self._connections[tenant]
        if held >= self._limit:
            raise OverloadedError(
                f"{held} connections of this tenant are open",
                field="bulk.connections_max",
                limit=f"{self._limit} connections of one tenant",
                retry_after_s=RETRY_AFTER_S,
            )
        self._connections[tenant] = held + 1

    def leave(self, tenant: str) -> None:
        """Count a connection no more that ended."""
        self._connections[tenant] -= 1
        if not self._connections[tenant]:
            del self._connections[tenant]


class Granted(Bound):
    """Bytes that all may hold at one time, and most of them at most one tenant.

    Args:
        limit: bytes, all tenants together.

    Attributes:
        tenant_limit: bytes of one tenant.
    """

    __slots__ = ("_of_tenant", "tenant_limit")

    def __init__(self, limit: int) -> None:
        super().__init__(_NAME, limit)
        self.tenant_limit = limit - limit // TENANT_RESERVE
        self._of_tenant: dict[str, int] = {}

    def check_for(self, tenant: str, size: int) -> None:
        """Check that a tenant may hold so many bytes more.

        One holder may pass the limits if it is alone: a part must not be too large for ever.

        Raises:
            OverloadedError: it, or all tenants together, hold too much.
        """
        held = self._of_tenant.get(tenant, 0)
        if held and held + size > self.tenant_limit:
            raise OverloadedError(
                f"this tenant holds {held} bytes",
                field=f"bulk.{_NAME}",
                limit=f"{self.tenant_limit} bytes of one tenant",
                retry_after_s=RETRY_AFTER_S,
            )
        self.check(size)

    def is_tight(self, tenant: str, size: int) -> bool:
        """Whether so many bytes more would pass a limit."""
        of_tenant = self._of_tenant.get(tenant, 0)
        return self.held + size > self.limit or of_tenant + size > self.tenant_limit

    def take(self, tenant: str, size: int) -> None:
        """Count bytes that a tenant holds from now on."""
        self.held += size
        self._of_tenant[tenant] = self._of_tenant.get(tenant, 0) + size

    def give(self, tenant: str, size: int) -> None:
        """Count them no more."""
        self.held -= size
        left = self._of_tenant.get(tenant, 0) - size
        if left:
            self._of_tenant[tenant] = left
        else:
            self._of_tenant.pop(tenant, None)
