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
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.commands import bump_generation, create_namespace
from kvorum.core import limits
from kvorum.core.errors import (
    DrainingError,
    KvorumError,
    NamespaceConflictError,
    OutcomeUnknownError,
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
from kvorum.node.member.resp.operations import (
    CURSOR_BITS,
    WRITES,
    Action,
    Batch,
    Operation,
    Option,
    Result,
)
from kvorum.node.member.resp.store import KeyStore
from kvorum.placement.tenancy import STRONG
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import namespace_pb2

DATABASES_MAX: Final = 16
"""Redis databases per tenant."""
RETRY_S_MAX: Final = 10.0
"""How long a RESP command is retried while no member accepts it."""

FINGERPRINT: Final = opaque_fingerprint("resp")

_PAUSE_S: Final = 0.1


class _Candidate(NamedTuple):
    """A member at one position of the replica order. It may accept keys only at some positions."""

    member: Member
    position: int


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

    async def execute(
        self, name: NamespaceId, operations: Sequence[Operation], inline_bytes: int = 0
    ) -> list[Result]:
        """Execute operations, in order for each key. Failures are returned as results."""
        results: dict[int, Result] = {}
        failed: dict[_Candidate, KvorumError] = {}
        clock = self._node.driver.clock
        ends_ms = clock.running_ms() + RETRY_S_MAX * 1000
        last_resort = False

        async def attempt(candidate: _Candidate, positions: list[int], created: int) -> None:
            batch = Batch(
                name, created, [operations[at] for at in positions], inline_bytes, last_resort
            )
            found, error = await _attempt(self._executor(candidate.member), batch)
            results.update((at, one) for at, one in zip(positions, found, strict=True) if one)
            if error is not None:
                failed[candidate] = error

        try:
            if not await self._is_needed(name, operations):
                return [Result()] * len(operations)
            while len(results) < len(operations):
                created = (await self._record(name)).created
                groups: defaultdict[_Candidate | None, list[int]] = defaultdict(list)
                for at, operation in enumerate(operations):
                    if at not in results:
                        groups[self._primary(operation.slot, failed)].append(at)
                calls = [attempt(one, group, created) for one, group in groups.items() if one]
                if calls:
                    await (calls[0] if len(calls) == 1 else asyncio.gather(*calls))
                    continue
                _check_retry(failed, is_late=last_resort and clock.running_ms() > ends_ms)
                await asyncio.sleep(_PAUSE_S if last_resort else 0)
                failed.clear()
                last_resort = not last_resort  # a member with all copies may have returned
        except KvorumError as error:
            return [results.get(at, Result(error=error)) for at in range(len(operations))]
        return [results[at] for at in range(len(operations))]

    async def read_large(self, name: NamespaceId, operation: Operation, found: Result) -> Result:
        """Repeat an operation whose value was too large for its batch; a GET locally if it can."""
        if operation.action is not Action.GET:
            return (await self.execute(name, [operation], found.size))[0]
        try:
            record = await self._record(name)
            value = await self._store.read_copy(record, operation.key, found.version)
        except KvorumError:
            value = None
        if value is not None:
            return found._replace(value=value)
        return (await self.execute(name, [operation], found.size))[0]

    async def page(self, name: NamespaceId, cursor: int, action: Action) -> Result:
        """List or count the next keys. The result's cursor is 0 after the last page."""
        slot, position = divmod(cursor, 1 << CURSOR_BITS)
        slots = [one for one in self._first_slots() if one >= slot]
        if not slots:
            return Result()
        operation = Operation(action, b"", slots[0], cursor=position if slots[0] == slot else 0)
        (result,) = await self.execute(name, [operation])
        if result.error is not None:
            raise result.error
        if result.cursor:
            return result._replace(cursor=slots[0] << CURSOR_BITS | result.cursor)
        return result._replace(cursor=slots[1] << CURSOR_BITS if slots[1:] else 0)

    async def flush(self, name: NamespaceId) -> None:
        """Remove all keys of a database."""
        if await self.exists(name):
            await self._record(name)
            await self._submit(Kind.BUMP_GENERATION, bump_generation(name.tenant, name.name, 0))

    async def exists(self, name: NamespaceId) -> bool:
        """Return whether a database has been used. Only "no" needs a quorum."""
        if not self._is_known(name):
            await self._node.control.require_current(RETRY_S_MAX)
        return self._is_known(name)

    def _is_known(self, name: NamespaceId) -> bool:
        record = self._node.driver.record(name)
        return record is not None and not record.deleted

    async def _is_needed(self, name: NamespaceId, operations: Sequence[Operation]) -> bool:
        """Return False if the database was deleted and no operation would store a key in it."""
        record = self._node.driver.record(name)
        if record is None or not record.deleted:
            return True
        actions = {one.action for one in operations}
        if Action.SET in actions:
            return True
        # A read may miss, but a delete must not be skipped if the database exists again.
        return not actions.isdisjoint(WRITES) and await self.exists(name)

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
                if not await self.exists(name):
                    await self._submit(Kind.CREATE_NAMESPACE, body)
        except TimeoutError:
            raise UnavailableError(f"timed out creating namespace {name.name}") from None

    async def _submit(self, kind: Kind, body: bytes) -> None:
        control = self._node.control
        result, revision = await control.submit(kind, body, RETRY_S_MAX)
        if result.outcome is Outcome.CAPACITY:
            raise TooLargeError(
                "the cluster has reached its namespace limit",
                limit=f"{limits.NAMESPACES_MAX} namespaces",
            )
        await control.wait_applied(revision, RETRY_S_MAX)

    def _primary(self, slot: int, failed: dict[_Candidate, KvorumError]) -> _Candidate | None:
        for position, member in enumerate(
            self._node.map_store.map.replicas(slot, limits.ZONES_MAX)
        ):
            is_own = member.name == self._identity.member.name
            is_up = is_own or self._membership.state(member.name) is not MemberState.DOWN
            if is_up and (candidate := _Candidate(member, position)) not in failed:
                return candidate
        return None

    def _executor(self, member: Member) -> KeyStore | Forwarder:
        if member.name == self._identity.member.name:
            return self._store
        if member.name not in self._forwarders:
            digest = self._identity.map_digest
            self._forwarders[member.name] = Forwarder(member, self._channels, digest)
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


async def _attempt(
    executor: KeyStore | Forwarder, batch: Batch
) -> tuple[list[Result | None], KvorumError | None]:
    """Return the results, with None for operations to repeat on another member, and the reason."""
    operations = batch.operations
    try:
        results = await executor.execute(batch)
    except OutcomeUnknownError as error:
        # Repeated, a conditional write could fail because of its own first attempt.
        unsure = {one.key for one in operations if one.options & ~Option.KEEPTTL}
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


def _check_retry(failed: dict[_Candidate, KvorumError], *, is_late: bool) -> None:
    """Raise unless another round over the members could succeed in time."""
    if not failed or is_late:
        reasons = "; ".join(sorted({error.message for error in failed.values()})) or "all are down"
        raise UnavailableError(f"no member of the key's shard is available: {reasons}")
