"""The Redis databases of the whole cluster, as one node serves them.

A database is a namespace of its tenant. Each operation goes to its key's *primary*: the first
member in the slot's replica order that is up and accepts it. All nodes choose the same one while
they agree on who is up, which makes conditions atomic and every write visible to the next read.
A member refuses keys of which it may lack the copies; see `Eligibility`.
"""

from __future__ import annotations

import asyncio
import functools
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.commands import bump_generation, create_namespace
from kvorum.core import limits
from kvorum.core.errors import (
    DeadlineError,
    DrainingError,
    KvorumError,
    NamespaceConflictError,
    OutcomeUnknownError,
    QuotaError,
    TooLargeError,
    UnavailableError,
)
from kvorum.core.fingerprint import opaque_fingerprint
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.control_view import entry_policy
from kvorum.node.control.rpc.proto_conversion import policy_of
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord
from kvorum.node.member.cluster.membership import Membership, MemberState
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.resp.forwarding import Forwarder
from kvorum.node.member.resp.merging import Attempt, BatchMerger
from kvorum.node.member.resp.operations import (
    CURSOR_BITS,
    WRITES,
    Action,
    Batch,
    DatabaseLocks,
    Operation,
    Option,
    Result,
)
from kvorum.node.member.resp.store import KeyStore
from kvorum.node.member.resp.transaction import Access, Footprint, Transaction
from kvorum.node.runtime.clock import Clock
from kvorum.placement.tenancy import STRONG
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import namespace_pb2

RETRY_S_MAX: Final = 10.0
"""How long a RESP command is retried while no member accepts it."""

FINGERPRINT: Final = opaque_fingerprint("resp")

_PAUSE_S: Final = 0.1


class _Candidate(NamedTuple):
    """A member at one position of the replica order. It may accept keys only at some positions."""

    member: Member
    position: int


class _Search:
    """The rounds over the replica order in which a command looks for its primaries.

    Attributes:
        failed: the candidates that have refused or failed in this round.
        last_resort: whether this round accepts members that are draining or refilling.
    """

    def __init__(self, clock: Clock) -> None:
        self.failed: dict[_Candidate, KvorumError] = {}
        self.last_resort = False
        self._clock = clock
        self._ends_ms = clock.running_ms() + RETRY_S_MAX * 1000

    @property
    def is_late(self) -> bool:
        return self._clock.running_ms() > self._ends_ms

    async def next_round(self) -> None:
        """Start again with all members, or raise if that cannot succeed in time."""
        if not self.failed or (self.last_resort and self.is_late):
            messages = sorted({error.message for error in self.failed.values()})
            reasons = "; ".join(messages) or "all are down"
            raise UnavailableError(f"no member of the key's shard is available: {reasons}")
        await asyncio.sleep(_PAUSE_S if self.last_resort else 0)
        self.failed.clear()
        self.last_resort = not self.last_resort  # a member with all copies may have returned


def namespace_of(tenant: str, database: int) -> NamespaceId:
    """Return the namespace of a database."""
    return NamespaceId(tenant, f"resp-{database}")


class Keyspace:
    """Routes operations to their primaries. Every method may raise `KvorumError`."""

    def __init__(
        self, node: ServiceContext, store: KeyStore, membership: Membership, channels: PeerChannels
    ) -> None:
        self._node = node
        self._store = store
        self._membership = membership
        self._channels = channels
        self._identity = node.lifecycle.identity
        self._forwarders: dict[str, Forwarder] = {}
        self._mergers: dict[str, BatchMerger] = {}
        self._creating = asyncio.Lock()
        self._partitions: tuple[ClusterMap | None, list[int]] = None, []

    async def run(self) -> None:
        """Stop waiting for members that are down, and close old streams, until cancelled."""
        while True:
            await asyncio.sleep(2 * _PAUSE_S)
            for name, forwarder in self._forwarders.items():
                forwarder.close_old_streams()
                if self._membership.state(name) is MemberState.DOWN:
                    forwarder.abort()

    async def begin(self, footprint: Footprint) -> Transaction | None:
        """Lock a footprint. The caller passes the result to the other methods, and closes it.

        Returns:
            None if it needs no locks.
        """
        if not footprint.needs_locks:
            return None
        transaction = Transaction(footprint)
        await self._open_databases(transaction)
        await self._lock(transaction, _Search(self._node.driver.clock))
        return transaction

    async def execute(
        self,
        name: NamespaceId,
        operations: Sequence[Operation],
        inline_bytes: int = 0,
        transaction: Transaction | None = None,
        *,
        unlock: bool = False,
    ) -> list[Result]:
        """Execute operations, in order for each key. Failures are returned as results.

        With `unlock`, they are the transaction's last.
        """
        search = _Search(self._node.driver.clock)
        if transaction is None:
            return await self._execute_unlocked(name, operations, inline_bytes, search)
        may_restart = not transaction.footprint.has_writes and not transaction.has_results
        transaction.has_results = True
        while True:
            results = await transaction.execute(name, operations, inline_bytes, unlock=unlock)
            if transaction.error is None or not may_restart or search.is_late:
                return results
            transaction.close()
            await asyncio.sleep(_PAUSE_S)
            try:
                await self._lock(transaction, search)
            except KvorumError as error:
                return [Result(error=error)] * len(operations)
            transaction.error = None

    async def _execute_unlocked(
        self, name: NamespaceId, operations: Sequence[Operation], inline_bytes: int, search: _Search
    ) -> list[Result]:
        results: dict[int, Result] = {}
        unsure: dict[int, KvorumError] = {}  # operations that a failed member may have executed

        async def attempt(candidate: _Candidate, positions: list[int], created: int) -> None:
            own = [operations[at] for at in positions]
            batch = Batch(name, created, own, inline_bytes, search.last_resort)
            found, error = await self._merger(candidate.member).execute(batch)
            for at, result in zip(positions, found, strict=True):
                if result is not None:
                    results[at] = _after_repeat(operations[at], result, unsure.get(at))
                elif isinstance(error, OutcomeUnknownError):
                    unsure[at] = error
            if error is not None:
                search.failed[candidate] = error

        try:
            if not await self._is_needed(name, (one.action for one in operations)):
                return [Result()] * len(operations)
            while len(results) < len(operations):
                created = (await self._record(name)).created
                left = {at: one.slot for at, one in enumerate(operations) if at not in results}
                groups = self._group_by_primary(left, search)
                calls = [attempt(one, group, created) for one, group in groups.items()]
                if calls:
                    await (calls[0] if len(calls) == 1 else asyncio.gather(*calls))
                else:
                    await search.next_round()
        except KvorumError as error:
            return [
                results.get(at) or Result(error=_failure(one, error, unsure.get(at)))
                for at, one in enumerate(operations)
            ]
        return [results[at] for at in range(len(operations))]

    def _group_by_primary(
        self, slots: dict[int, int], search: _Search
    ) -> dict[_Candidate, list[int]]:
        """Group positions by the primary of their slot, leaving out those that have none."""
        cluster_map = self._node.map_store.map
        # Slots of one shard that are equal modulo its size have the same replica order.
        owners = cluster_map.slots.owners
        shards = set(map(owners.__getitem__, slots.values()))
        sizes = {shard: len(cluster_map.shard_members(shard)) for shard in shards}
        orders = defaultdict[tuple[int, int], list[int]](list)
        for at, slot in slots.items():
            shard = owners[slot]
            orders[shard, slot % sizes[shard]].append(at)
        groups: defaultdict[_Candidate, list[int]] = defaultdict(list)
        for positions in orders.values():
            if (candidate := self._primary(slots[positions[0]], search.failed)) is not None:
                groups[candidate] += positions
        return groups

    async def read_large(
        self,
        name: NamespaceId,
        operation: Operation,
        found: Result,
        transaction: Transaction | None,
    ) -> Result:
        """Repeat an operation whose value was too large for its batch; a GET locally if it can."""
        if operation.action is Action.GET:
            try:
                record = await self._record(name)
                value = await self._store.read_copy(record, operation.key, found.version)
            except KvorumError:
                value = None
            if value is not None:
                return found._replace(value=value)
        return (await self.execute(name, [operation], found.size, transaction))[0]

    async def page(
        self, name: NamespaceId, cursor: int, action: Action, transaction: Transaction | None
    ) -> Result:
        """List or count the next keys. The result's cursor is 0 after the last page."""
        if not await self._exists(name, transaction):
            return Result()
        slot, position = divmod(cursor, 1 << CURSOR_BITS)
        slots = [one for one in self._first_slots() if one >= slot]
        if not slots:
            return Result()
        operation = Operation(action, b"", slots[0], cursor=position if slots[0] == slot else 0)
        (result,) = await self.execute(name, [operation], 0, transaction)
        if result.error is not None:
            raise result.error
        if result.cursor:
            return result._replace(cursor=slots[0] << CURSOR_BITS | result.cursor)
        return result._replace(cursor=slots[1] << CURSOR_BITS if slots[1:] else 0)

    async def flush(self, name: NamespaceId, transaction: Transaction | None = None) -> None:
        """Remove all keys of a database."""
        if not await self._exists(name, transaction):
            return
        await self._record(name)
        body = bump_generation(name.tenant, name.name, 0)
        if transaction is None:
            await self._submit(Kind.BUMP_GENERATION, body)
        elif transaction.error is not None:
            raise transaction.error
        else:
            try:
                # A primary that is behind would serve old keys, and later remove new ones.
                await self._submit(Kind.BUMP_GENERATION, body, transaction.leases)
            except OutcomeUnknownError as error:
                raise transaction.fail(error.message) from None

    async def _exists(self, name: NamespaceId, transaction: Transaction | None = None) -> bool:
        """Return whether a database has been used. Only "no" needs a quorum."""
        if transaction is not None:
            return name in transaction.created
        if not self._is_known(name):
            await self._node.control.require_current(RETRY_S_MAX)
        return self._is_known(name)

    async def _open_databases(self, transaction: Transaction) -> None:
        for name, access in transaction.footprint.databases.items():
            is_needed = bool(access.actions) and await self._is_needed(name, access.actions)
            if is_needed or (access.is_whole and await self._exists(name)):
                transaction.created[name] = (await self._record(name)).created

    async def _lock(self, transaction: Transaction, search: _Search) -> None:
        """Take a lease on each primary. If one fails, release all and start again without it."""
        databases = transaction.footprint.databases
        slots = {name: self._slots(databases[name]) for name in transaction.created}
        try:
            while not await self._try_lock(transaction, slots, search):
                transaction.close()
        except BaseException:
            transaction.close()
            raise

    async def _try_lock(
        self, transaction: Transaction, slots: dict[NamespaceId, dict[int, bool]], search: _Search
    ) -> bool:
        # A member refuses all slots or none, and most likely those for which it comes last.
        candidates: dict[str, _Candidate] = {}
        transaction.last_resort = search.last_resort
        for slot in set[int]().union(*slots.values()):
            if (candidate := self._primary(slot, search.failed)) is None:
                await search.next_round()
                return False
            transaction.primaries[slot] = member = candidate.member.name
            if candidate.position >= candidates.get(member, candidate).position:
                candidates[member] = candidate
        locks = _locks_by_member(transaction, slots)
        for member, candidate in sorted(candidates.items()):
            transaction.leases[member] = lease = self._executor(candidate.member).lease()
            try:
                await lease.lock(locks[member], last_resort=search.last_resort)
            except (DeadlineError, TooLargeError, QuotaError):
                raise
            except KvorumError as error:
                search.failed[candidate] = error
                return False
        return True

    def _slots(self, access: Access) -> dict[int, bool]:
        """Return `access.slots`, and for a whole database at least one slot of every primary."""
        if not access.is_whole:
            return access.slots
        return dict.fromkeys(self._first_slots(), False) | access.slots

    def _is_known(self, name: NamespaceId) -> bool:
        record = self._node.driver.record(name)
        return record is not None and not record.deleted

    async def _is_needed(self, name: NamespaceId, actions: Iterable[Action]) -> bool:
        """Return False if the database was deleted and no operation would store a key in it."""
        record = self._node.driver.record(name)
        if record is None or not record.deleted:
            return True
        actions = set(actions)
        if Action.SET in actions:
            return True
        # A read may miss, but a delete must not be skipped if the database exists again.
        return not actions.isdisjoint(WRITES) and await self._exists(name)

    async def _record(self, name: NamespaceId) -> NamespaceRecord:
        """Return a database's namespace, which is created at its first use."""
        record = self._node.driver.record(name)
        if record is None or record.deleted:
            await self._create(name)
            record = self._node.driver.namespace(name)
        policy = record.policy
        if record.fingerprint != FINGERPRINT or policy.tier == STRONG or policy.at_writer:
            raise NamespaceConflictError(
                f"namespace {name.name} exists with another fingerprint, tier or locality",
                hint="delete it, or SELECT another database",
            )
        return record

    async def _create(self, name: NamespaceId) -> None:
        policy = policy_of(namespace_pb2.NamespacePolicy(), len(self._node.map_store.map.zones))
        body = create_namespace(*name, FINGERPRINT.canonical(), entry_policy(policy))
        try:
            async with asyncio.timeout(2 * RETRY_S_MAX), self._creating:
                if not await self._exists(name):
                    await self._submit(Kind.CREATE_NAMESPACE, body)
        except TimeoutError:
            raise UnavailableError(f"timed out creating namespace {name.name}") from None

    async def _submit(self, kind: Kind, body: bytes, members: Collection[str] = ()) -> None:
        """Submit a command, and wait until this node and `members` have applied it."""
        control = self._node.control
        result, revision = await control.submit(kind, body, RETRY_S_MAX)
        if result.outcome is Outcome.CAPACITY:
            raise TooLargeError(
                "the cluster has reached its namespace limit",
                limit=f"{limits.NAMESPACES_MAX} namespaces",
            )
        search = _Search(self._node.driver.clock)
        while behind := set(await control.wait_applied(revision, RETRY_S_MAX)) & set(members):
            if search.is_late:
                raise OutcomeUnknownError(f"{min(behind)} has not applied the change yet")
            await asyncio.sleep(_PAUSE_S)

    def _primary(self, slot: int, failed: dict[_Candidate, KvorumError]) -> _Candidate | None:
        for position, member in enumerate(
            self._node.map_store.map.replicas(slot, limits.ZONES_MAX)
        ):
            is_own = member.name == self._identity.member.name
            is_up = is_own or self._membership.state(member.name) is not MemberState.DOWN
            if is_up and (candidate := _Candidate(member, position)) not in failed:
                return candidate
        return None

    def _merger(self, member: Member) -> BatchMerger:
        if member.name not in self._mergers:
            execute = functools.partial(_attempt, self._executor(member))
            self._mergers[member.name] = BatchMerger(execute)
        return self._mergers[member.name]

    def _executor(self, member: Member) -> KeyStore | Forwarder:
        if member.name == self._identity.member.name:
            return self._store
        if member.name not in self._forwarders:
            own, digest = self._identity.member.name, self._identity.map_digest
            self._forwarders[member.name] = Forwarder(own, member, self._channels, digest)
        return self._forwarders[member.name]

    def _first_slots(self) -> list[int]:
        """Return the first slot of each set of slots that have the same replica order."""
        cluster_map = self._node.map_store.map
        if self._partitions[0] is not cluster_map:
            size = functools.cache(lambda shard: len(cluster_map.shard_members(shard)))
            firsts: dict[tuple[int, int], int] = {}
            for slot, shard in enumerate(cluster_map.slots.owners):
                firsts.setdefault((shard, slot % size(shard)), slot)
            self._partitions = cluster_map, list(firsts.values())
        return self._partitions[1]


def _locks_by_member(
    transaction: Transaction, slots: dict[NamespaceId, dict[int, bool]]
) -> dict[str, list[DatabaseLocks]]:
    found: defaultdict[str, list[DatabaseLocks]] = defaultdict(list)
    for name, created in transaction.created.items():
        access = transaction.footprint.databases[name]
        by_member: defaultdict[str, tuple[list[int], list[int]]] = defaultdict(lambda: ([], []))
        for slot, is_written in slots[name].items():
            read, written = by_member[transaction.primaries[slot]]
            (written if is_written else read).append(slot)
        for member, (read, written) in by_member.items():
            largest_bytes = access.largest_bytes if written else 0
            found[member].append(
                DatabaseLocks(name, created, read, written, access.is_whole, largest_bytes)
            )
    return found


async def _attempt(executor: KeyStore | Forwarder, batch: Batch) -> Attempt:
    operations = batch.operations
    try:
        results = await executor.execute(batch)
    except OutcomeUnknownError as error:
        unsure = _unrepeatable_keys(operations)
        return [Result(error=error) if one.key in unsure else None for one in operations], error
    except KvorumError as error:
        return [None] * len(operations), error
    # A member that stops during the batch rejects its writes. Later reads of those keys are stale.
    stopped: dict[bytes, KvorumError] = {}
    final: list[Result | None] = []
    for operation, result in zip(operations, results, strict=True):
        if isinstance(result.error, DrainingError):
            stopped[operation.key] = result.error
        final.append(None if operation.key in stopped else result)
    return final, next(iter(stopped.values()), None)


def _unrepeatable_keys(operations: Sequence[Operation]) -> set[bytes]:
    """Return the keys whose results could show the batch's own first attempt if it is repeated."""
    found: set[bytes] = set()
    observed: set[bytes] = set()
    for one in operations:
        is_conditional = one.options & ~Option.KEEPTTL
        if is_conditional or (one.action in WRITES and one.key in observed):
            found.add(one.key)
        if one.action is not Action.SET:
            observed.add(one.key)
    return found


def _failure(
    operation: Operation, error: KvorumError, first_error: KvorumError | None
) -> KvorumError:
    """Return `first_error` for a write that may have been applied: TRYAGAIN would deny that."""
    return first_error if first_error is not None and operation.action in WRITES else error


def _after_repeat(operation: Operation, result: Result, first_error: KvorumError | None) -> Result:
    """Return `first_error` for a delete that finds no key: its first attempt may be the reason."""
    if first_error is not None and operation.deletes and not result.ok:
        return Result(error=first_error)
    return result
