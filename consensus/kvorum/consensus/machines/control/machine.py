"""The control group's state machine, which holds the cluster-wide metadata."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, ClassVar, Final

from kvorum.consensus.machines.base import SECTION_FIRST, Handler, Machine, Views
from kvorum.consensus.machines.change_feed import Change
from kvorum.consensus.machines.command import Header, Kind, Outcome, Result
from kvorum.consensus.machines.control.audit import AuditState
from kvorum.consensus.machines.control.billing import BillingState
from kvorum.consensus.machines.control.commands import (
    ANY_REVISION,
    POLICY_BYTES_MAX,
    Bootstrap,
    decode_join_node,
    encode_slots,
    raise_level,
    read_guard,
    read_moves,
    read_slots,
)
from kvorum.consensus.machines.control.host_logs import HostLogs
from kvorum.consensus.machines.control.migrations import (
    Moves,
    PlanMoves,
    StepMove,
    moves_of,
    read_cancelled,
)
from kvorum.consensus.machines.control.models import ModelState
from kvorum.consensus.machines.control.namespaces import (
    FINGERPRINT_BYTES_MAX,
    ON_HOSTS,
    HostLeaseEntry,
    NamespaceEntry,
    NamespacePolicy,
    Namespaces,
    read_name,
)
from kvorum.consensus.machines.control.nodes import (
    Leases,
    NodeRegistry,
    NodeState,
    ValueEntry,
)
from kvorum.consensus.machines.control.tables import Table, checked_text
from kvorum.consensus.machines.encoding import MalformedError, Reader, Writer
from kvorum.consensus.machines.snapshot import PIECE_BYTES, Sections
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.placement.moves import MoveStep
from kvorum.placement.plan import apply
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap

POLICIES_MAX: Final = 1_024

NAMESPACE: Final = 1
POLICY: Final = 2
QUOTA: Final = 3
SLOTS: Final = 4
NODE: Final = 5
LEADER: Final = 6
LEASE: Final = 7
MOVE: Final = 8
HOST_LEASE: Final = 9
LEVEL: Final = 10

_COUNTERS: Final = SECTION_FIRST
_MAP: Final = SECTION_FIRST + 1
_TABLES: Final = SECTION_FIRST + 2  # plus each table's change kind
_BILLING: Final = SECTION_FIRST + 48
_AUDIT: Final = SECTION_FIRST + 49
_HOST_LOGS: Final = SECTION_FIRST + 50
_MODELS: Final = SECTION_FIRST + 51
_NAME_MAX: Final = limits.NAME_CHARS_MAX


class PolicyStore:
    """Cluster policies and tenant quotas: small values with revisions.

    Attributes:
        policies: opaque values by name.
        quotas: each tenant's quota in bytes, as an 8-byte value.
    """

    def __init__(self, policy_kind: int, quota_kind: int) -> None:
        self.policies = Table(policy_kind, ValueEntry.decode)
        self.quotas = Table(quota_kind, ValueEntry.decode)

    def quota_bytes(self, tenant: str) -> int | None:
        """Return a tenant's quota, or None if it is unlimited."""
        entry = self.quotas.get(tenant.encode())
        return None if entry is None else int.from_bytes(entry.value, "little")

    def read_policy(self, body: bytes) -> tuple[str, int, bytes]:
        """Decode a `SET_POLICY` into its name, expected revision and value."""
        reader = Reader(body)
        name, if_revision = checked_text(reader, limits.NAME_CHARS_MAX), reader.u64()
        value = reader.data(POLICY_BYTES_MAX)
        reader.end()
        return name, if_revision, value

    def read_quota(self, body: bytes) -> tuple[str, int, int]:
        """Decode a `SET_QUOTA` into its tenant, expected revision and quota."""
        reader = Reader(body)
        tenant, if_revision = checked_text(reader, limits.NAME_CHARS_MAX), reader.u64()
        quota_bytes = reader.u64()
        reader.end()
        return tenant, if_revision, quota_bytes

    def set_policy(
        self, name: str, value: bytes, if_revision: int, revision: int
    ) -> tuple[Outcome, int]:
        """Set or remove a policy; return the outcome and its resulting revision."""
        return _set(self.policies, name, value, if_revision, revision, POLICIES_MAX)

    def set_quota(
        self, tenant: str, quota_bytes: int, if_revision: int, revision: int
    ) -> tuple[Outcome, int]:
        """Set or remove a quota; return the outcome and its resulting revision."""
        value = Writer().u64(quota_bytes).finish() if quota_bytes else b""
        return _set(self.quotas, tenant, value, if_revision, revision, limits.TENANTS_MAX)


def _set(
    table: Table[ValueEntry],
    name: str,
    value: bytes,
    if_revision: int,
    revision: int,
    entries_max: int,
) -> tuple[Outcome, int]:
    known = table.get(name.encode())
    current = known.revision if known is not None else 0
    if if_revision not in (ANY_REVISION, current):
        return Outcome.CONDITION, current
    if not value:
        if known is None:
            return Outcome.NOT_FOUND, 0
        table.remove(name.encode())
        return Outcome.OK, 0
    if known is None and len(table) >= entries_max:
        return Outcome.CAPACITY, 0
    table.put(name.encode(), ValueEntry(revision, value))
    return Outcome.OK, revision


class ControlMachine(Machine):
    """The state machine of the control group. Linearizable reads need a read barrier.

    Watchers follow `feed`, or start from `everything` if they are too far behind.

    Attributes:
        cluster: the cluster's name; empty before bootstrap.
        epoch: version of the members and slots together.
        slots: the owner of every slot; None before bootstrap.
        host_leases: those of the live namespaces on host nodes.
        values: cluster policies and tenant quotas.
        registry: the nodes and each shard's leader.
        moves: the batches of the latest migration plan.
        models: the namespaces' served names and accounts of prompt tokens.
        billing: usage, price lists and the hot pool.
        audit: the namespaces' audit ledgers and engines.
        host_logs: the changes that host nodes apply, and the roster of hosts.
    """

    name: ClassVar[str] = "control"

    def __init__(self) -> None:
        self.cluster = ""
        self.epoch = 0
        self.slots: SlotMap | None = None
        self.namespaces = Namespaces(NAMESPACE)
        self.host_leases = Table(HOST_LEASE, HostLeaseEntry.decode)
        self.values = PolicyStore(POLICY, QUOTA)
        self.registry = NodeRegistry(NODE, LEADER)
        self.leases = Leases(LEASE)
        self.moves = Moves(MOVE)
        self.models = ModelState(self.namespaces)
        self.billing = BillingState()
        self.audit = AuditState(self.namespaces)
        self.host_logs = HostLogs(self.namespaces.find)
        super().__init__()

    def handlers(self) -> Mapping[int, Handler]:
        """See `Machine.handlers`."""
        return {
            Kind.BOOTSTRAP: self._bootstrap,
            Kind.CREATE_NAMESPACE: self._create_namespace,
            Kind.CHANGE_NAMESPACE: self._change_namespace,
            Kind.CREATE_WITH_HOST_LEASE: self._create_namespace,
            Kind.CHANGE_WITH_HOST_LEASE: self._change_namespace,
            Kind.DELETE_NAMESPACE: self._delete_namespace,
            Kind.BUMP_GENERATION: self._bump_generation,
            Kind.SET_POLICY: self._set_policy,
            Kind.SET_QUOTA: self._set_quota,
            Kind.SET_SLOTS: self._set_slots,
            Kind.MOVE_SLOTS: self._move_slots,
            Kind.JOIN_NODE: self._join_node,
            Kind.MARK_NODE: self._mark_node,
            Kind.REMOVE_NODE: self._remove_node,
            Kind.RETIRE_SHARD: self._retire_shard,
            Kind.SET_LEADER: self._set_leader,
            Kind.ACQUIRE_LEASE: self._lease,
            Kind.RENEW_LEASE: self._lease,
            Kind.RELEASE_LEASE: self._lease,
            Kind.PLAN_MOVES: self._plan_moves,
            Kind.STEP_MOVE: self._step_move,
            Kind.CANCEL_MOVES: self._cancel_moves,
            Kind.RECORD_USAGE: partial(self.billing.record_usage, self.models),
            Kind.SET_BILLING: self.billing.set_billing,
            Kind.IMPORT_BILLING: self.billing.import_billing,
            Kind.RECORD_AUDIT: self.audit.record_audit,
            Kind.RECORD_HOSTS: self.host_logs.record_hosts,
            Kind.RAISE_LEVEL: self._raise_level,
        }

    # Reads

    def cluster_map(self) -> ClusterMap | None:
        """Return the current cluster map, or None before bootstrap."""
        if self.slots is None:
            return None
        return ClusterMap(self.cluster, self.epoch, self.registry.members(), self.slots)

    def everything(self) -> list[Change]:
        """Return the whole state as changes at the current revision."""
        found = [self._level_change()] if self.protocol_level else []
        if self.slots is not None:
            found.append(self._slots_change())
        for table in self._tables():
            found += table.changes(self.revision)
        return found

    # Protocol level

    def _raise_level(self, _header: Header, body: bytes) -> Result:
        reader = Reader(body)
        level = reader.u8()
        reader.end()
        if level <= self.protocol_level:
            return Result(Outcome.ALREADY_STORED)
        self.protocol_level = level
        self.next_revision()
        self.feed.add(self._level_change())
        return Result(Outcome.OK)

    def _level_change(self) -> Change:
        return Change(self.revision, LEVEL, b"", raise_level(self.protocol_level))

    # Namespaces

    def _create_namespace(self, header: Header, body: bytes) -> Result:
        reader = Reader(body)
        tenant, name = read_name(reader)
        fingerprint = reader.data(FINGERPRINT_BYTES_MAX)
        policy = NamespacePolicy.read(reader)
        lease_ms = reader.u32() if header.kind == Kind.CREATE_WITH_HOST_LEASE else None
        reader.end()
        return self._namespace(self.namespaces.create(tenant, name, fingerprint, policy), lease_ms)

    def _change_namespace(self, header: Header, body: bytes) -> Result:
        reader = Reader(body)
        (tenant, name), if_revision = read_name(reader), reader.u64()
        policy = NamespacePolicy.read(reader)
        lease_ms = reader.u32() if header.kind == Kind.CHANGE_WITH_HOST_LEASE else None
        reader.end()
        return self._namespace(self.namespaces.change(tenant, name, if_revision, policy), lease_ms)

    def _delete_namespace(self, _header: Header, body: bytes) -> Result:
        reader = Reader(body)
        (tenant, name), if_revision = read_name(reader), reader.u64()
        reader.end()
        result = self._namespace(self.namespaces.delete(tenant, name, if_revision))
        if result.outcome is Outcome.OK:
            self.audit.remove(tenant, name)
            self.models.remove(tenant, name)
            self.host_logs.remove(tenant, name)
        surplus = self.namespaces.excess_tombstone()
        if surplus is not None:
            self.namespaces.purge(surplus)
        return result

    def _bump_generation(self, _header: Header, body: bytes) -> Result:
        reader = Reader(body)
        (tenant, name), if_generation = read_name(reader), reader.u32()
        reader.end()
        return self._namespace(self.namespaces.bump(tenant, name, if_generation))

    def _namespace(
        self, done: tuple[Outcome, NamespaceEntry | None], lease_ms: int | None = None
    ) -> Result:
        outcome, entry = done
        if entry is None:
            return Result(outcome)
        if outcome is Outcome.OK:
            # Published first, because a follower applies it with the namespace's next revision.
            self._set_host_lease(entry, lease_ms)
            self._publish(self.namespaces.table.change, entry.key)
        writer = Writer().u32(entry.number).u64(entry.revision).u64(entry.created)
        return Result(outcome, writer.u32(entry.generation).finish())

    def _set_host_lease(self, entry: NamespaceEntry, lease_ms: int | None) -> None:
        """Set a changed namespace's lease; None keeps it, and 0 selects the default."""
        known = self.host_leases.get(entry.key)
        if lease_ms == 0 or entry.deleted or entry.policy.at_writer < ON_HOSTS:
            self.host_leases.remove(entry.key)
        elif lease_ms is not None:
            self.host_leases.put(entry.key, HostLeaseEntry(lease_ms))
        if self.host_leases.get(entry.key) != known:
            self._publish(self.host_leases.change, entry.key)

    # Policies and quotas

    def _set_policy(self, _header: Header, body: bytes) -> Result:
        name, if_revision, value = self.values.read_policy(body)
        done = self.values.set_policy(name, value, if_revision, self.revision + 1)
        return self._publish_result(done, self.values.policies.change, name.encode())

    def _set_quota(self, _header: Header, body: bytes) -> Result:
        tenant, if_revision, quota_bytes = self.values.read_quota(body)
        done = self.values.set_quota(tenant, quota_bytes, if_revision, self.revision + 1)
        return self._publish_result(done, self.values.quotas.change, tenant.encode())

    # Cluster map

    def _bootstrap(self, _header: Header, body: bytes) -> Result:
        bootstrap = Bootstrap.decode(body)
        if self.slots is not None:
            same = self.cluster == bootstrap.cluster
            return self._epoch_result(Outcome.ALREADY_STORED if same else Outcome.CONFLICT)
        try:
            ClusterMap(bootstrap.cluster, bootstrap.epoch, bootstrap.members, bootstrap.slots)
        except InvalidArgumentError as error:
            raise MalformedError(str(error)) from error
        self.cluster, self.epoch, self.slots = bootstrap.cluster, bootstrap.epoch, bootstrap.slots
        for member in bootstrap.members:
            self.registry.add_member(member, self.clock_ms)
            self._publish(self.registry.nodes.change, member.name.encode())
        self._publish_slots()
        return self._epoch_result(Outcome.OK)

    def _set_slots(self, _header: Header, body: bytes) -> Result:
        reader = Reader(body)
        guard, if_epoch, slots = read_guard(reader), reader.u64(), read_slots(reader)
        reader.end()
        rejection = self._check_map_change(guard.lease, guard.token, if_epoch)
        return self._adopt(slots) if rejection is None else rejection

    def _move_slots(self, _header: Header, body: bytes) -> Result:
        reader = Reader(body)
        guard, if_epoch, moves = read_guard(reader), reader.u64(), read_moves(reader)
        reader.end()
        rejection = self._check_map_change(guard.lease, guard.token, if_epoch)
        if rejection is not None or self.slots is None:
            return rejection or Result(Outcome.NOT_FOUND)
        try:
            moved = apply(self.slots, moves)
        except InvalidArgumentError:
            return self._epoch_result(Outcome.CONDITION)
        return self._adopt(moved)

    def _check_map_change(self, lease: str, token: int, if_epoch: int) -> Result | None:
        if self.slots is None:
            return Result(Outcome.NOT_FOUND)
        if not self.leases.allows(lease, token, self.clock_ms):
            return Result(Outcome.STALE_TOKEN)
        return None if if_epoch == self.epoch else self._epoch_result(Outcome.STALE_EPOCH)

    def _adopt(self, slots: SlotMap) -> Result:
        if self.moves.conflicts_with(slots) or any(
            not self.registry.has_shard(shard) for shard in slots.counts()
        ):
            return self._epoch_result(Outcome.FORBIDDEN)
        self.slots = slots
        self._next_epoch()
        return self._epoch_result(Outcome.OK)

    def _next_epoch(self) -> None:
        self.epoch += 1
        self._publish_slots()

    def _publish_slots(self) -> None:
        self.next_revision()
        self.feed.add(self._slots_change())

    def _slots_change(self) -> Change:
        value = encode_slots(self.epoch, self.slots) if self.slots is not None else b""
        return Change(self.revision, SLOTS, b"", value)

    def _epoch_result(self, outcome: Outcome) -> Result:
        return Result(outcome, Writer().u64(self.epoch).finish())

    # Migrations

    def _plan_moves(self, _header: Header, body: bytes) -> Result:
        request = PlanMoves.decode(body)
        rejection = self._check_map_change(*request.guard, request.if_epoch)
        known = self.cluster_map()
        if rejection is not None or known is None:
            return rejection or Result(Outcome.NOT_FOUND)
        outcome, names = self.moves.plan(request.batches, known, self.revision, self.clock_ms)
        for name in names:
            self._publish(self.moves.table.change, name)
        return self._epoch_result(outcome)

    def _step_move(self, _header: Header, body: bytes) -> Result:
        request = StepMove.decode(body)
        if not self.leases.allows(*request.guard, self.clock_ms):
            return Result(Outcome.STALE_TOKEN)
        outcome, entry = self.moves.next_entry(request, self.clock_ms)
        if entry is None or self.slots is None:
            return self._epoch_result(outcome)
        if entry.step is MoveStep.SWITCH:
            self.slots = apply(self.slots, moves_of(entry.batch))
            self._next_epoch()
        else:
            self.next_revision()
        # The same revision as the slot change, so that watchers see both together.
        self.moves.table.put(entry.name, entry)
        self.feed.add(self.moves.table.change(entry.name, self.revision))
        return self._epoch_result(outcome)

    def _cancel_moves(self, _header: Header, body: bytes) -> Result:
        names = self.moves.cancel(read_cancelled(body), self.clock_ms)
        for name in names:
            self._publish(self.moves.table.change, name)
        return Result(Outcome.OK, Writer().u32(len(names)).finish())

    # Nodes

    def _join_node(self, _header: Header, body: bytes) -> Result:
        member, incarnation = decode_join_node(body)
        if self.slots is None:
            return Result(Outcome.NOT_FOUND)
        outcome, known, changed = self.registry.join(member, incarnation, self.clock_ms)
        if changed:
            self._publish(self.registry.nodes.change, member.name.encode())
        if outcome is Outcome.OK and known != member:
            self._next_epoch()  # the map contains its address
        return self._incarnation_result(outcome, member.name)

    def _mark_node(self, _header: Header, body: bytes) -> Result:
        reader = Reader(body)
        name, incarnation = reader.text(_NAME_MAX), reader.u64()
        state = reader.choice(NodeState)
        reader.end()
        outcome, changed = self.registry.mark(name, incarnation, state, self.clock_ms)
        if changed:
            self._publish(self.registry.nodes.change, name.encode())
        return self._incarnation_result(outcome, name)

    def _remove_node(self, _header: Header, body: bytes) -> Result:
        reader = Reader(body)
        guard, name, incarnation = read_guard(reader), reader.text(_NAME_MAX), reader.u64()
        reader.end()
        if not self.leases.allows(guard.lease, guard.token, self.clock_ms):
            return Result(Outcome.STALE_TOKEN)
        outcome = self.registry.remove(name, incarnation, self.moves.shards_in_use(self.slots))
        if outcome is Outcome.OK:
            self._publish(self.registry.nodes.change, name.encode())
            self._next_epoch()
        return self._incarnation_result(outcome, name)

    def _retire_shard(self, _header: Header, body: bytes) -> Result:
        reader = Reader(body)
        shard = reader.u32()
        reader.end()
        if not self.registry.has_shard(shard):
            return self._epoch_result(Outcome.NOT_FOUND)
        if shard == 0 or self.moves.shards_in_use(self.slots).get(shard):
            return self._epoch_result(Outcome.FORBIDDEN)
        for member in self.registry.members():
            if member.shard == shard:
                self.registry.nodes.remove(member.name.encode())
                self._publish(self.registry.nodes.change, member.name.encode())
        # A later group of the same number starts again at term 1.
        self.registry.leaders.remove(self.registry.leader_key(shard))
        self._publish(self.registry.leaders.change, self.registry.leader_key(shard))
        self._next_epoch()
        return self._epoch_result(Outcome.OK)

    def _incarnation_result(self, outcome: Outcome, name: str) -> Result:
        return Result(outcome, Writer().u64(self.registry.incarnation(name)).finish())

    def _set_leader(self, _header: Header, body: bytes) -> Result:
        reader = Reader(body)
        shard, node, term = reader.u32(), reader.text(_NAME_MAX), reader.u64()
        reader.end()
        done = self.registry.set_leader(shard, node, term)
        return self._publish_result(
            done, self.registry.leaders.change, self.registry.leader_key(shard)
        )

    # Leases

    def _lease(self, header: Header, body: bytes) -> Result:
        outcome, lease = self.leases.apply(header.kind, body, self.revision + 1, self.clock_ms)
        if outcome is Outcome.OK:
            self._publish(self.leases.table.change, lease.encode())
        held = self.leases.table.get(lease.encode())
        token, expires_ms = (held.token, held.expires_ms) if held is not None else (0, 0)
        return Result(outcome, Writer().u64(token).u64(expires_ms).finish())

    # Change feed

    def _publish(self, change: Callable[[bytes, int], Change], name: bytes) -> None:
        self.feed.add(change(name, self.next_revision()))

    def _publish_result(
        self, done: tuple[Outcome, int], change: Callable[[bytes, int], Change], name: bytes
    ) -> Result:
        outcome, number = done
        if outcome is Outcome.OK:
            self._publish(change, name)
        return Result(outcome, Writer().u64(number).finish())

    # Snapshots

    def _tables(self) -> list[Table[Any]]:
        return [
            self.namespaces.table,
            self.values.policies,
            self.values.quotas,
            self.registry.nodes,
            self.registry.leaders,
            self.leases.table,
            self.moves.table,
            self.host_leases,
        ]

    def sections(self, views: Views, *, frozen: bool) -> Sections:  # noqa: ARG002  # small
        """Return the counter, map, table, billing, audit, host and model sections."""
        counters = Writer().u32(self.namespaces.numbers).u64(self.namespaces.forgotten).finish()
        bootstrap = [] if self.slots is None else [self._encoded_map(self.slots)]
        tables = [(_TABLES + table.kind, table.encoded(PIECE_BYTES)) for table in self._tables()]
        return [
            (_COUNTERS, [counters]),
            (_MAP, bootstrap),
            *tables,
            (_BILLING, self.billing.encoded(PIECE_BYTES)),
            (_AUDIT, self.audit.encoded(PIECE_BYTES)),
            (_HOST_LOGS, self.host_logs.encoded(PIECE_BYTES)),
            (_MODELS, self.models.encoded(PIECE_BYTES)),
        ]

    def _encoded_map(self, slots: SlotMap) -> bytes:
        return Writer().text(self.cluster).raw(encode_slots(self.epoch, slots)).finish()

    def take_own(self, section: int, data: bytes) -> None:
        """See `Machine.take_own`."""
        reader = Reader(data)
        if section == _COUNTERS:
            self.namespaces.numbers, self.namespaces.forgotten = reader.u32(), reader.u64()
            reader.end()
        elif section == _MAP:
            self.cluster, self.epoch = reader.text(_NAME_MAX), reader.u64()
            self.slots = read_slots(reader)
            reader.end()
        elif section == _BILLING:
            self.billing.load(data)
        elif section == _AUDIT:
            self.audit.load(data)
        elif section == _HOST_LOGS:
            self.host_logs.load(data)
        elif section == _MODELS:
            self.models.load(data)
        else:
            for table in self._tables():
                if section == _TABLES + table.kind:
                    table.load(data)
                    return
            raise MalformedError(f"unknown section {section}")

    def discarded(self) -> list[object]:
        """Return the days of usage, the audit state and the hosts' logs; the rest is small."""
        usage = [*self.billing.days.values(), *self.billing.restored_days.values()]
        return [*usage, *self.audit.tenants.values(), self.host_logs]
