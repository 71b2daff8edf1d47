"""Periodic maintenance of a node's consensus groups.

Every node announces its run to the control group. Leaders advance log time, reconcile their group
with the cluster map and sweep expired entries. Each step is idempotent, so a new leader simply
continues.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn

from kvorum.consensus.interface import Event, LeaderChanged
from kvorum.consensus.machines.command import NO_SESSION, Kind, Outcome
from kvorum.consensus.machines.control.commands import (
    Bootstrap,
    create_namespace,
    mark_node,
    raise_level,
    set_leader,
    set_policy,
)
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.namespaces import NamespacePolicy
from kvorum.consensus.machines.control.nodes import NEXT, NodeState
from kvorum.consensus.machines.control.tables import name_of
from kvorum.consensus.machines.encoding import Reader
from kvorum.consensus.machines.shard import manifests, named_values
from kvorum.consensus.machines.shard.commands import (
    SLOT_BITS_BYTES,
    Ownership,
    set_namespace,
    sweep,
)
from kvorum.consensus.machines.shard.machine import (
    BLOCKS_TABLE,
    GENERATION_DELETED,
    INVALIDATIONS_MAX,
    NAMED_TABLE,
    ShardMachine,
)
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.node.control.cluster.group import Group
from kvorum.node.control.cluster.incarnation import CLUSTER_POLICY, encode_incarnation
from kvorum.node.control.cluster.slot_map import ClusterMapStore
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.member.cluster.membership import Membership, MemberState
from kvorum.node.member.groups.control_client import ControlClient
from kvorum.node.member.groups.groups import Groups
from kvorum.placement.tenancy import NamespaceSpec
from kvorum.placement.topology import ClusterMap
from kvorum.system import periodic

_LOG: Final = logging.getLogger(__name__)

INTERVAL_S: Final = 0.5
"""Interval between runs of a leader's steps, and between attempts to register."""
TICK_S: Final = 5.0
"""Interval between log time ticks. Values may outlive their TTL by this long."""
_DELETED_PARTS: Final = 16
"""Partitions of named values that a round sweeps while a deleted namespace has any."""
_CALL_S: Final = 5.0
_REGISTER_S: Final = 9.0
"""Shared by the control group's members, each of which needs up to three commits."""
ZONES_MIN: Final = 2
"""Zones that must hold a payload before its manifest is committed, if the shard has that many."""


@dataclass(slots=True)
class _Progress:
    """Completed work that need not be repeated, mostly per leadership term."""

    joined: bool = False
    bootstrapped_term: int = 0
    announced_term: int = 0
    part: int = 0
    deleted_part: int = 0
    compared: tuple[int, int] | None = None  # control revision and shard index of `_set_namespaces`
    barrier_terms: dict[str, int] = field(default_factory=dict)


class Housekeeper:
    """Runs the maintenance steps. `namespaces` are created when the cluster bootstraps."""

    def __init__(
        self,
        groups: Groups,
        control: ControlClient,
        map_store: ClusterMapStore,
        namespaces: Sequence[NamespaceSpec],
        lifecycle: Lifecycle,
        membership: Membership,
    ) -> None:
        self._groups = groups
        self._control = control
        self._map_store = map_store
        self._namespaces = namespaces
        self._lifecycle = lifecycle
        self._own = own = lifecycle.identity
        self._membership = membership
        self._progress = _Progress()
        self._had_address = map_store.is_confirmed and own.member in map_store.state.map.members
        self._failed: dict[str, str] = {}
        self._wakes: list[asyncio.Event] = []

    async def run(self) -> None:
        """Go on until cancelled."""
        shard, control = self._groups.shard, self._groups.control
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._register(), name="groups_join")
            tasks.create_task(self._lead(shard, self._lead_shard), name="groups_lead_shard")
            if control is not None:
                leading = self._lead(control, self._lead_control)
                tasks.create_task(leading, name="groups_lead_control")
            tasks.create_task(self._watch_map(), name="groups_map")
            while True:
                await periodic.tick(TICK_S)
                await self._attempt(self._tick)

    async def _register(self) -> None:
        wake = self._new_wake()
        while not self._progress.joined:
            await self._attempt(self._join)
            await periodic.wait(wake, INTERVAL_S)

    async def _lead(self, group: Group[Any], step: Callable[[], Awaitable[None]]) -> NoReturn:
        """Repeat `step` while this node leads `group`, starting as soon as it is elected."""
        wake = self._new_wake()

        def on_event(event: Event) -> None:
            if isinstance(event, LeaderChanged):
                wake.set()

        unsubscribe = group.subscribe(on_event)
        try:
            while True:
                await self._attempt(step)
                # With etcd, a replica that is named as the leader may get its lease later.
                await periodic.wait(wake, INTERVAL_S if group.is_leader else TICK_S)
        finally:
            unsubscribe()

    def _new_wake(self) -> asyncio.Event:
        """Return an event that every new map sets."""
        self._wakes.append(asyncio.Event())
        return self._wakes[-1]

    async def _watch_map(self) -> NoReturn:
        while True:
            await self._map_store.wait_newer(self._map_store.map.epoch)
            for wake in self._wakes:
                wake.set()

    async def _attempt(self, step: Callable[[], Awaitable[None]]) -> None:
        try:
            await step()
            self._failed.pop(step.__name__, None)
        except KvorumError as error:
            self._log_change(step.__name__, error)

    def _log_change(self, step: str, error: KvorumError) -> None:
        """Log only when the error changes, not on every attempt."""
        kind = type(error).__name__
        if self._failed.get(step) != kind:
            self._failed[step] = kind
            _LOG.info("group maintenance failed: step=%s: %s", step.lstrip("_"), error)

    # Every node

    async def _join(self) -> None:
        """Register this incarnation and its address with the control group."""
        # A node that was retired while it was down learns of it in the first sync.
        if not self._groups.view.revision:
            return
        # Only a member of the file that found no seed may still need admission.
        own, is_admitted = self._own, self._map_store.is_confirmed
        result, revision = await self._control.register(
            own.member, own.incarnation, _REGISTER_S, only_if_listed=is_admitted
        )
        if result.outcome is Outcome.CONFLICT:  # retried: the other member may be moving too
            raise UnavailableError("another member is registered with this address or position")
        if result.outcome is Outcome.NOT_FOUND:
            raise UnavailableError("the control group has not bootstrapped yet")
        self._progress.joined = True
        if result.outcome is Outcome.FORBIDDEN:
            _LOG.warning("control group no longer lists this node: name=%s", own.member.name)
        elif result.outcome is not Outcome.OK:
            _LOG.error("control group rejected this node: %s", result.outcome.name)
        if result.outcome is Outcome.STALE_INCARNATION:
            self._lifecycle.record_rejection(
                "the control group",
                Reader(result.body).u64(),
                was_accepted=await self._is_replaced(revision),
            )

    async def _is_replaced(self, revision: int) -> bool:
        """Return whether the name had this node's address at its start, but not at `revision`."""
        if not self._had_address:
            return False
        await self._groups.view.wait_applied(revision)
        entry = self._groups.view.nodes.get(self._own.member.name)
        return entry is None or entry.member != self._own.member

    # The control group's leader

    async def _lead_control(self) -> None:
        control = self._groups.control
        if control is None or not control.is_leader:
            return
        term = await self._catch_up(control)
        if self._progress.bootstrapped_term != term:
            await self._bootstrap(control)
            self._progress.bootstrapped_term = term
        await self._mark_nodes(control)
        members = control.machine.registry.members()
        await self._raise_level(control, self._membership.common_level(members))

    async def _raise_level(self, control: Group[ControlMachine], level: int) -> None:
        if level > control.machine.protocol_level:
            await control.submit(Kind.RAISE_LEVEL, raise_level(level), _CALL_S)

    async def _bootstrap(self, control: Group[ControlMachine]) -> None:
        """Initialize the control group from the cluster file, where it has no state yet."""
        cluster_map = self._map_store.map
        if control.machine.slots is None:
            # Set before the first map and never later, when it would look like a rebuild.
            incarnation = self._map_store.state.incarnation or self._own.incarnation
            body = set_policy(CLUSTER_POLICY, encode_incarnation(incarnation), if_revision=0)
            await control.submit(Kind.SET_POLICY, body, _CALL_S)
            level = self._membership.common_level(cluster_map.members, is_founding=True)
            await self._raise_level(control, level)
            body = Bootstrap(
                cluster_map.cluster, cluster_map.epoch, cluster_map.slots, cluster_map.members
            ).encode()
            result = await control.submit(Kind.BOOTSTRAP, body, _CALL_S)
            _LOG.info("control group bootstrapped: outcome=%s", result.outcome.name)
        if control.machine.namespaces.forgotten:
            return  # a missing namespace may have been deleted so long ago that it has no tombstone
        for spec in self._namespaces:
            if control.machine.namespaces.table.get(_key(spec)) is None:
                await control.submit(Kind.CREATE_NAMESPACE, _created(spec), _CALL_S)

    async def _mark_nodes(self, control: Group[ControlMachine]) -> None:
        """Record observed node health, one transition at a time: SUSPECT precedes DOWN."""
        for entry in control.machine.registry.nodes.records():
            name = entry.member.name
            if name == self._own.member.name or not self._membership.is_peer(name):
                continue
            wanted = _next_state(entry.state, self._membership.state(name))
            if wanted is not None:
                body = mark_node(name, entry.incarnation, wanted)
                await control.submit(Kind.MARK_NODE, body, _CALL_S)

    # The shard's leader

    async def _lead_shard(self) -> None:
        shard = self._groups.shard
        if not shard.is_leader:
            return
        await self._catch_up(shard)
        cluster_map = self._map_store.map
        # An unconfirmed map comes from the cluster file, which may have been edited.
        is_trusted = self._map_store.is_confirmed or self._groups.view.revision
        if is_trusted and shard.machine.ownership.epoch < cluster_map.epoch:
            ownership = ownership_of(cluster_map, self._own.member.shard)
            # During a switch, this commit would delay the transitions that blocked writes wait for.
            if not shard.machine.slot_ownership.is_switching_to(ownership):
                await shard.submit(Kind.OWN, ownership.encode(), _CALL_S)
        await self._set_namespaces(shard)
        await self._remove_deleted(shard)
        await self._announce_leader(shard)
        await self._sweep(shard)
        await self._sweep_deleted(shard)

    async def _set_namespaces(self, shard: Group[ShardMachine]) -> None:
        """Apply any namespace generations and quotas that the shard has missed."""
        versions = self._groups.view.revision, shard.machine.applied
        if versions == self._progress.compared:
            return
        for entry in list(self._groups.view.namespaces.values()):
            wanted = entry.generation, entry.policy.quota_bytes
            machine = shard.machine
            floor = machine.manifests.floors.get(entry.number, 0)
            known = max(floor, 1), machine.quotas.get(entry.number, 0)
            if known[0] < wanted[0] or (known[0] == wanted[0] and known[1] != wanted[1]):
                await shard.submit(
                    Kind.SET_NAMESPACE, set_namespace(entry.number, *wanted), _CALL_S
                )
        self._progress.compared = versions

    async def _remove_deleted(self, shard: Group[ShardMachine]) -> None:
        """Make the data of deleted namespaces unreadable, so that the sweeps remove it."""
        machine, deleted = shard.machine, self._groups.view.deleted
        held = {*machine.manifests.namespaces(), *machine.named.namespaces(), *machine.quotas}
        for number in sorted(filter(deleted.__contains__, held)):
            floors = shard.machine.manifests.floors
            # A floor stays for good, and invalidations and quotas need room for theirs.
            has_room = number in floors or len(floors) < INVALIDATIONS_MAX // 2
            if has_room and floors.get(number) != GENERATION_DELETED:
                body = set_namespace(number, GENERATION_DELETED, 0)
                await shard.submit(Kind.SET_NAMESPACE, body, _CALL_S)

    async def _announce_leader(self, shard: Group[ShardMachine]) -> None:
        term = shard.status().term
        if self._progress.announced_term == term:
            return
        body = set_leader(self._own.member.shard, self._own.member.name, term)
        result, _ = await self._control.submit(Kind.SET_LEADER, body, _CALL_S)
        if result.outcome is not Outcome.NOT_FOUND:
            self._progress.announced_term = term

    async def _sweep(self, shard: Group[ShardMachine]) -> None:
        """Remove expired entries from one partition of each table.

        Each command costs every replica an fsync, so blocks are swept only if some are dead. Named
        values are swept regardless, which also advances the log time that expires them, unless
        the disks are full.
        """
        part, machine = self._progress.part, shard.machine
        self._progress.part = (part + 1) % manifests.PARTS
        if machine.manifests.has_dead(part, machine.clock_ms):
            await shard.submit(Kind.SWEEP, sweep(BLOCKS_TABLE, part), _CALL_S)
        part %= named_values.NAMED_PARTS
        is_full = self._groups.shard.full_disks
        if machine.named.dead(part, machine.clock_ms) if is_full else len(machine.named):
            await shard.submit(Kind.SWEEP, sweep(NAMED_TABLE, part), _CALL_S)

    async def _sweep_deleted(self, shard: Group[ShardMachine]) -> None:
        """Remove the values of deleted namespaces sooner, because their erasure waits for that."""
        machine = shard.machine
        for _ in range(_DELETED_PARTS):
            if not any(map(machine.is_deleted, machine.named.namespaces())):
                return
            part = self._progress.deleted_part
            if machine.named.dead(part, machine.clock_ms):
                await shard.submit(Kind.SWEEP, sweep(NAMED_TABLE, part), _CALL_S)
            self._progress.deleted_part = (part + 1) % named_values.NAMED_PARTS
            await asyncio.sleep(0)

    # Any leader

    async def _catch_up(self, group: Group[Any]) -> int:
        """Return the term, once this replica has applied all entries from earlier terms.

        Later entries come from this leader, so one barrier per term is enough.
        """
        term = group.status().term
        if self._progress.barrier_terms.get(group.name) != term:
            await group.barrier(_CALL_S)
            self._progress.barrier_terms[group.name] = term
        return term

    async def _tick(self) -> None:
        """Advance log time in idle groups."""
        for group in self._groups.all():
            if group.is_leader:
                await group.propose(NO_SESSION.command(Kind.TICK), _CALL_S)


def ownership_of(cluster_map: ClusterMap, shard: int) -> Ownership:
    """Return the slots and zone counts that a map assigns to a shard's group."""
    bits = first = 0
    for run in cluster_map.slots.runs():
        if run.shard == shard:
            bits |= ((1 << run.count) - 1) << first
        first += run.count
    slots = bits.to_bytes(SLOT_BITS_BYTES, "little")
    zones = sum(member.shard == shard for member in cluster_map.members)
    return Ownership(cluster_map.epoch, min(ZONES_MIN, zones), zones, slots)


def _key(spec: NamespaceSpec) -> bytes:
    return name_of(spec.tenant, spec.name)


def _created(spec: NamespaceSpec) -> bytes:
    numbers = dict(spec.policy())
    policy = NamespacePolicy(**{name: int(value) for name, value in numbers.items()})
    return create_namespace(spec.tenant, spec.name, spec.fingerprint.canonical(), policy)


def _next_state(state: NodeState, seen: MemberState) -> NodeState | None:
    """Return the next state to record for a node, or None for no change."""
    if seen is MemberState.UNKNOWN:
        return None
    goal = {
        MemberState.UP: NodeState.UP,
        MemberState.DOWN: NodeState.DOWN,
        MemberState.DRAINING: NodeState.DRAINING,
    }[seen]
    if state is goal or state is NodeState.UNKNOWN or state is NodeState.DRAINED:
        return None
    if goal in NEXT[state]:
        return goal
    return NodeState.SUSPECT if NodeState.SUSPECT in NEXT[state] else None
