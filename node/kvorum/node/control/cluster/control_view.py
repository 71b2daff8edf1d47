"""Streams the control group's state to every node, member or not, and applies it there."""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from kvorum.consensus.machines.change_feed import Change
from kvorum.consensus.machines.control.commands import decode_slots
from kvorum.consensus.machines.control.credentials import decode_credential, is_credential
from kvorum.consensus.machines.control.machine import (
    HOST_LEASE,
    LEADER,
    LEVEL,
    MOVE,
    NAMESPACE,
    NODE,
    POLICY,
    QUOTA,
    SLOTS,
    ControlMachine,
)
from kvorum.consensus.machines.control.migrations import MoveEntry, name_of
from kvorum.consensus.machines.control.namespaces import (
    LOCAL,
    ON_HOSTS,
    ON_HOSTS_PREFERS_LATENCY,
    PREFERS_LATENCY,
    TOMBSTONES_MAX,
    HostLeaseEntry,
    NamespaceEntry,
    NamespacePolicy,
    fingerprint_of,
)
from kvorum.consensus.machines.control.nodes import LeaderEntry, NodeEntry, ValueEntry
from kvorum.consensus.machines.encoding import MalformedError
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.node.control.cluster.fencing import POLICY_PREFIX
from kvorum.node.control.cluster.group import AppliedIndex, ChangeNotifier, Group, KeepaliveTimer
from kvorum.node.control.cluster.incarnation import CLUSTER_POLICY, decode_incarnation
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace, SetQuota
from kvorum.node.ipc.messages import SetSynced
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.credentials import Credential
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import Member
from kvorum.v1 import group_pb2

MIGRATION_RATE_POLICY: Final = "moves.bytes_per_s"
UPDATE_CHANGES_MAX: Final = 256
UPDATE_BYTES_MAX: Final = 2 << 20

_LOG: Final = logging.getLogger(__name__)

_RETRY_S: Final = 0.2
SILENCE_S_MAX: Final = 5.0
"""Timeout before switching to another source. A live source sends an update every second."""
OnMove = Callable[[int, MoveEntry | None], Awaitable[None]]
"""Applies or removes a migration batch; see `ServedSlots.update_move`."""
OnPolicy = Callable[[bytes], Awaitable[None]]
"""Applies a policy's value, which is empty if it was removed."""


@dataclass(frozen=True, slots=True)
class ControlUpdate:
    """A batch of changes to the control group's state.

    Attributes:
        changes: in commit order.
        revision: the revision after the changes.
        whole: the changes are a full snapshot, so anything absent from them is deleted.
        more: the snapshot continues in the next update. All its pages have the same revision.
    """

    changes: tuple[Change, ...]
    revision: int
    whole: bool = False
    more: bool = False


def control_changes(messages: Iterable[group_pb2.ControlChange]) -> tuple[Change, ...]:
    """Convert changes from protobuf."""
    return tuple(Change(one.revision, one.kind, one.name, one.value) for one in messages)


def update_of(message: group_pb2.FollowResponse) -> ControlUpdate:
    """Convert an update from protobuf."""
    changes = control_changes(message.changes)
    return ControlUpdate(changes, message.revision, message.whole, message.more)


class ControlFeed:
    """Produces updates from the local replica of the control group."""

    def __init__(self, control: Group[ControlMachine]) -> None:
        self._changes = ChangeNotifier(control)

    async def updates(self, revision: int) -> AsyncIterator[ControlUpdate]:
        """Yield the changes after `revision`, and then new ones indefinitely.

        A follower at revision 0, or too far behind, first gets a full snapshot. An empty update is
        sent after each idle second.
        """
        keepalive = KeepaliveTimer()
        async for machine in self._changes.changes():
            caught_up = False
            while not caught_up:
                changes = machine.feed.since(revision, UPDATE_CHANGES_MAX) if revision else None
                caught_up = changes is None or len(changes) < UPDATE_CHANGES_MAX
                if not keepalive.is_due(has_changes=changes != []):
                    continue
                if changes is None:
                    revision = machine.revision
                    for update in _pages(machine.everything(), revision):
                        yield update
                else:
                    revision = changes[-1].revision if changes else revision
                    yield ControlUpdate(tuple(changes), revision)


def _pages(changes: list[Change], revision: int) -> Iterator[ControlUpdate]:
    page: list[Change] = []
    room = UPDATE_BYTES_MAX
    for change in changes:
        size = len(change.name) + len(change.value)
        if size > room and page:
            yield ControlUpdate(tuple(page), revision, whole=True, more=True)
            page, room = [], UPDATE_BYTES_MAX
        page.append(change)
        room -= size
    yield ControlUpdate(tuple(page), revision, whole=True)


Source = Callable[[int], AsyncIterator[ControlUpdate]]
"""Yields the updates after a revision."""


class StateStore(Protocol):
    """Receives the map, the credentials and the protocol level; see `ClusterMapStore`."""

    @property
    def protocol_level(self) -> int:
        """The highest level that it has adopted."""

    async def adopt_level(self, level: int) -> None:
        """Apply the cluster's protocol level."""

    async def adopt(
        self, epoch: int, slots: SlotMap, members: Sequence[Member], incarnation: int
    ) -> None:
        """Apply an epoch's slots and members, which belong to that incarnation of the cluster."""

    async def adopt_credentials(self, revision: int, changed: tuple[Credential, ...]) -> None:
        """Apply the credentials that have changed since bootstrap."""


class ControlView:
    """This node's copy of the control state. Applies changes to the engine and the slot map.

    Attributes:
        namespaces: the live namespaces.
        deleted: numbers of the namespaces that the feed most recently reported as deleted.
        host_leases_ms: those that are not the default, by `NamespaceEntry.key`.
        nodes: by name.
        leaders: each shard's leader, by shard number.
        moves: the batches of the latest migration plan, by number.
        quotas: bytes allowed per node, by tenant.
        policies: the autoscaler's policies and the migrations' rate limit, by name.
        caught_up: set on a member once it has all that was committed before its start. Until then,
            a namespace that it lacks may exist.
    """

    def __init__(
        self, source: Source, driver: EngineClient, store: StateStore, on_move: OnMove
    ) -> None:
        self.namespaces: dict[NamespaceId, NamespaceEntry] = {}
        self.deleted: OrderedDict[int, None] = OrderedDict()
        self.host_leases_ms: dict[bytes, int] = {}
        self.nodes: dict[str, NodeEntry] = {}
        self.leaders: dict[int, LeaderEntry] = {}
        self.quotas: dict[str, int] = {}
        self.policies: dict[str, bytes] = {}
        self.caught_up = asyncio.Event()
        self._policy_watchers: list[tuple[str, OnPolicy]] = []
        self._source = source
        self._driver = driver
        self._store = store
        self._credentials: dict[bytes, Credential] = {}
        self._incarnation = 0
        self._on_move = on_move
        self.moves: dict[int, MoveEntry] = {}
        self._applied = AppliedIndex(0)
        self._pages: list[Change] = []
        self._failed = ""

    @property
    def revision(self) -> int:
        """The applied control revision; 0 before the first sync."""
        return self._applied.index

    @property
    def protocol_level(self) -> int:
        """The cluster's protocol level as far as this node knows it. It never falls.

        Write a command or a format only once this has reached the level that introduced it.
        """
        return self._store.protocol_level

    async def wait_applied(self, revision: int) -> None:
        """Wait until `revision` is applied. The caller sets the timeout."""
        await self._applied.wait_applied(revision)

    def watch_policy(self, name: str, callback: OnPolicy) -> None:
        """Call `callback` with every change of a policy. Register it before `run`.

        If it raises `KvorumError`, the change is delivered again. Later changes wait for it.
        """
        self._policy_watchers.append((name, callback))

    async def run(self) -> None:
        """Follow the control group until cancelled."""
        while True:
            try:
                await self._follow()
            except (KvorumError, TimeoutError) as error:
                self._log_change(f"{type(error).__name__}: {error}")
            await asyncio.sleep(_RETRY_S)

    async def _follow(self) -> None:
        updates = self._source(self.revision)
        self._pages = []
        try:
            while True:
                async with asyncio.timeout(SILENCE_S_MAX):
                    update = await anext(updates, None)
                if update is None:
                    raise UnavailableError("the control feed ended")
                await self.apply_update(update)
                self._log_change("")
        finally:
            close = getattr(updates, "aclose", None)
            if close is not None:
                await close()

    def _log_change(self, failed: str) -> None:
        """Log only when the error changes, not on every attempt."""
        if failed and failed != self._failed:
            _LOG.warning("control feed failed: %s", failed)
        self._failed = failed

    async def apply_update(self, update: ControlUpdate) -> None:
        """Apply the next update. A host node calls this in place of `run`."""
        self._pages += update.changes
        if update.more:
            return
        changes, self._pages = self._pages, []
        if update.whole:
            self.nodes.clear()
            self.leaders.clear()
            self._credentials.clear()
            self.host_leases_ms.clear()
            changes.sort(key=lambda change: not _is_needed_by_others(change))
        for change in changes:
            await self._apply_change(change)
        if update.whole:
            await self._delete_unseen({(change.kind, change.name) for change in changes})
        if changes:
            changed = tuple(one for _, one in sorted(self._credentials.items()))
            await self._store.adopt_credentials(update.revision, changed)
        if not self.revision:
            await self._driver.apply(SetSynced())
        self._applied.advance(update.revision)

    async def _apply_change(self, change: Change) -> None:  # noqa: C901  # a case for each kind
        try:
            if change.kind == NAMESPACE:
                namespace = NamespaceEntry.decode(change.value)
                self._note_deletion(namespace)
                await self._apply_namespace(namespace)
            elif change.kind == HOST_LEASE:
                self._note_host_lease(change)
            elif change.kind == NODE:
                self._apply_node(change)
            elif change.kind == QUOTA:
                value = ValueEntry.decode(change.value).value if change.value else b""
                await self._apply_quota(change.name.decode(), int.from_bytes(value, "little"))
            elif change.kind == LEADER:
                self._apply_leader(change)
            elif change.kind == POLICY:
                await self._apply_policy(change)
            elif change.kind == SLOTS:
                members = [entry.member for _, entry in sorted(self.nodes.items())]
                await self._store.adopt(*decode_slots(change.value), members, self._incarnation)
            elif change.kind == LEVEL:
                await self._store.adopt_level(int.from_bytes(change.value, "little"))
            elif change.kind == MOVE:
                entry = MoveEntry.decode(change.value) if change.value else None
                await self._apply_move(int.from_bytes(change.name, "big"), entry)
        except MalformedError as error:  # written by a newer release
            _LOG.error("cannot decode control change: kind=%d: %s", change.kind, error)

    async def _apply_policy(self, change: Change) -> None:
        value = ValueEntry.decode(change.value).value if change.value else b""
        if change.name == CLUSTER_POLICY.encode():
            self._incarnation = decode_incarnation(value)
        if change.name.startswith((POLICY_PREFIX.encode(), MIGRATION_RATE_POLICY.encode())):
            await self._set_policy(change.name.decode(), value)
        self._credentials.pop(change.name, None)
        if value and is_credential(change.name):
            self._credentials[change.name] = decode_credential(value)

    async def _set_policy(self, name: str, value: bytes) -> None:
        self.policies.pop(name, None)
        if value:
            self.policies[name] = value
        for watched, callback in self._policy_watchers:
            if watched == name:
                await callback(value)

    def _apply_node(self, change: Change) -> None:
        name = change.name.decode()
        if change.value:
            self.nodes[name] = NodeEntry.decode(change.value)
        else:
            self.nodes.pop(name, None)

    def _apply_leader(self, change: Change) -> None:
        shard = int.from_bytes(change.name, "big")
        self.leaders.pop(shard, None)
        if change.value:
            self.leaders[shard] = LeaderEntry.decode(change.value)

    def _note_host_lease(self, change: Change) -> None:
        """Keep a lease for the change of its namespace, which always follows."""
        self.host_leases_ms.pop(change.name, None)
        if change.value:
            self.host_leases_ms[change.name] = HostLeaseEntry.decode(change.value).lease_ms

    async def _apply_move(self, number: int, entry: MoveEntry | None) -> None:
        await self._on_move(number, entry)
        self.moves.pop(number, None)
        if entry is not None:
            self.moves[number] = entry

    async def _apply_quota(self, tenant: str, quota_bytes: int) -> None:
        await self._driver.apply(SetQuota(tenant, quota_bytes))
        self.quotas.pop(tenant, None)
        if quota_bytes:
            self.quotas[tenant] = quota_bytes

    def _note_deletion(self, entry: NamespaceEntry) -> None:
        """Update `deleted`. Strong data is removed on this evidence, so absence does not count."""
        self.deleted.pop(entry.number, None)
        if entry.deleted:
            self.deleted[entry.number] = None
        # The tombstone is not delivered if the name has already been created again.
        known = self.namespaces.get(NamespaceId(entry.tenant, entry.name))
        if known is not None and known.number < entry.number:
            self.deleted[known.number] = None
        while len(self.deleted) > TOMBSTONES_MAX:
            self.deleted.popitem(last=False)

    async def _apply_namespace(self, entry: NamespaceEntry) -> None:
        record = record_of(entry, self.host_leases_ms.get(entry.key, 0))
        await self._driver.apply(ApplyNamespace(record))
        if entry.deleted:
            self.namespaces.pop(record.id, None)
        else:
            self.namespaces[record.id] = entry

    async def _delete_unseen(self, seen: set[tuple[int, bytes]]) -> None:
        """Delete whatever a full snapshot did not contain, not even as a tombstone."""
        for tenant in list(self.quotas):
            if (QUOTA, tenant.encode()) not in seen:
                await self._apply_quota(tenant, 0)
        for name in list(self.policies):
            if (POLICY, name.encode()) not in seen:
                await self._set_policy(name, b"")
        for number in list(self.moves):
            if (MOVE, name_of(number)) not in seen:
                await self._apply_move(number, None)
        for entry in list(self.namespaces.values()):
            if (NAMESPACE, entry.key) not in seen:
                ended = entry._replace(deleted=1, revision=entry.revision + 1)
                await self._apply_namespace(ended)


def _is_needed_by_others(change: Change) -> bool:
    """Return whether the map or a namespace is built from a change."""
    if change.kind in (NODE, HOST_LEASE):
        return True
    return (change.kind, change.name) == (POLICY, CLUSTER_POLICY.encode())


def record_of(entry: NamespaceEntry, host_lease_ms: int = 0) -> NamespaceRecord:
    """Convert a control group entry to the engine's namespace record.

    The engine sees an invalidation as a delete and re-create: old blocks are dropped and late
    writes rejected. Both creation and invalidation advance the revision, so `created + generation`
    is unique for a name.
    """
    return NamespaceRecord(
        NamespaceId(entry.tenant, entry.name),
        fingerprint_of(entry.fingerprint),
        engine_policy(entry.policy, host_lease_ms),
        entry.revision,
        bool(entry.deleted),
        entry.created + entry.generation - 1,
    )


def engine_policy(policy: NamespacePolicy, host_lease_ms: int = 0) -> Policy:
    """Convert the control group's form of a policy to the engine's."""
    return Policy(
        replicas=policy.replicas,
        ttl_ms=policy.ttl_ms,
        idle_ttl_ms=policy.idle_ttl_ms,
        quota_bytes=policy.quota_bytes,
        codec=policy.codec,
        adaptive_ttl=bool(policy.adaptive_ttl),
        tier=policy.tier,
        at_writer=0 < policy.at_writer < ON_HOSTS,
        local=policy.at_writer in (LOCAL, PREFERS_LATENCY),
        prefer_latency=policy.at_writer in (PREFERS_LATENCY, ON_HOSTS_PREFERS_LATENCY),
        on_hosts=policy.at_writer >= ON_HOSTS,
        host_lease_ms=host_lease_ms,
    )


def entry_policy(policy: Policy) -> NamespacePolicy:
    """Convert an engine policy to the control group's form."""
    locality = int(policy.at_writer)
    if policy.on_hosts:
        locality = ON_HOSTS_PREFERS_LATENCY if policy.prefer_latency else ON_HOSTS
    elif policy.local:
        locality = PREFERS_LATENCY if policy.prefer_latency else LOCAL
    return NamespacePolicy(
        replicas=policy.replicas,
        ttl_ms=policy.ttl_ms,
        idle_ttl_ms=policy.idle_ttl_ms,
        quota_bytes=policy.quota_bytes,
        codec=policy.codec,
        adaptive_ttl=int(policy.adaptive_ttl),
        tier=policy.tier,
        at_writer=locality,
    )
