"""Decides whether clients may see the arena itself, and when it must be replaced."""

from __future__ import annotations

from collections.abc import Collection


class ArenaSharing:
    """Tracks the tenants of one run of a node.

    A former tenant still counts: free memory keeps its bytes, and its clients keep their mappings.

    Attributes:
        is_private: whether clients must get copies.
    """

    def __init__(self) -> None:
        self.is_private = False
        self._tenants: Collection[str] = ()
        self._involved: set[str] = set()
        """The tenants that have had a namespace here, or could map the arena."""
        self._is_exposed = False
        self._has_ended = False

    def expose(self) -> None:
        """Record that a client can read the arena, from now on and irrevocably."""
        self._is_exposed = not self._has_ended
        self._involved.update(self._tenants)

    def update(self, tenants: Collection[str], owners: Collection[str]) -> str | None:
        """Take the cluster's tenants, and the owners of the node's namespaces.

        Returns:
            Once, if an exposed arena must be replaced: the tenant that may use it until then, or
            an empty string for none. Otherwise None.
        """
        earlier = set(self._involved)
        # A later tenant of the same name is another one.
        was_removed = self._is_exposed and not set(self._tenants) <= set(tenants)
        self._tenants = tenants
        self._involved.update(owners, tenants if self._is_exposed else ())
        self.is_private = self._has_ended or was_removed or len(self._involved.union(tenants)) > 1
        if not (self._is_exposed and self.is_private):
            return None
        self._is_exposed, self._has_ended = False, True
        return earlier.pop() if len(earlier) == 1 and not was_removed else ""
