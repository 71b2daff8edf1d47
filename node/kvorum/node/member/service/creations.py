"""Detects a strong-tier call that went to an earlier creation of its namespace.

A member can have a quorum in its shard while it is cut off from the control group. If a namespace
is deleted and created again meanwhile, that member still uses the old number, under which
everything is absent. Numbers only grow, so the new creation's data shows in the shard as a number
above all that the member knows. Only then does it need the control group.
"""

from __future__ import annotations

from kvorum.consensus.machines.control.namespaces import NamespaceEntry
from kvorum.core.errors import UnavailableError
from kvorum.node.control.rpc.interceptor import remaining_s
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.context import ServiceContext


class CreationCheck:
    """Compares the namespace numbers in this member's shard with its copy of the control state."""

    def __init__(self, node: ServiceContext) -> None:
        self._node = node
        self._known_number = 0

    async def confirm(self, entry: NamespaceEntry) -> None:
        """Check that this replica of the shard has no data of a later creation than `entry`.

        Raises:
            UnavailableError: it has, or may have.
        """
        machine, view = self._node.groups.shard.machine, self._node.groups.view
        newest = max([0, *machine.named.namespaces(), *machine.manifests.namespaces()])
        if newest > self._known_number:
            if all(one.number < newest for one in view.namespaces.values()):
                await self._node.control.require_current(remaining_s())
            self._known_number = newest
        current = view.namespaces.get(NamespaceId(entry.tenant, entry.name))
        if current is not None and current.number != entry.number:
            raise UnavailableError(
                f"namespace {entry.name!r} was deleted and created again during the call",
                field="namespace",
            )
