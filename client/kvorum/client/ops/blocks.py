"""Block operations without payload: delete, touch, pin, unpin and stat.

On the eventual tier they go to every replica, and return without a hung one once the others have
responded. Its pins and touches stay in flight, in case it resumes. Its deletes are cancelled: one
that it applied late would remove blocks stored since. It gets the other replicas' tombstones, which
have the right timestamp.

A delete or an unpin is confirmed only if a replica with a quorum's view of the control state has
applied it, because the client's metadata may be outdated as well.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, Generic, NamedTuple, TypeAlias, TypeVar

from kvorum.client.cluster.hangs import HangDetector, cancel_all, hung_error
from kvorum.client.cluster.refresher import STALE_MAP_ERRORS
from kvorum.client.config.policy import Consistency
from kvorum.client.ops.outcomes import OutcomeResolver
from kvorum.client.ops.planner.budgets import share_deadline
from kvorum.client.transport.errors import grpc_write_error, miss_reason_of, parse_miss_reason
from kvorum.client.transport.rpc import NodeStubs, RpcClient, namespace_ref
from kvorum.client.transport.write_ids import WriteAttempt
from kvorum.client.types.metadata import ClusterMetadata, Prompt
from kvorum.client.types.results import BlockStat, Hit
from kvorum.core import limits
from kvorum.core.errors import (
    KvorumError,
    NotOwnerError,
    OutcomeUnknownError,
    OverloadedError,
    UnavailableError,
)
from kvorum.core.extras import KeyExtras
from kvorum.core.keys import KnownKeys
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2, common_pb2
from kvorum.v1.context import request_context
from kvorum.wire.connections.stream import CHECK_S

T = TypeVar("T")

_LEASE_MS: Final = round(limits.LEASE_S_DEFAULT * 1000)
_BATCHES_MAX: Final = 2
"""Batches of one call that a node has at once. More would wait there, and run into its timeouts."""
_MISSES: Final = attrgetter("misses")

BuildRequest: TypeAlias = "Callable[[NodeStubs, dict[str, Any]], tuple[Any, Any]]"
"""Builds (method, request) from a node's stubs and the common request fields."""


class BlockId(NamedTuple):
    """A block's position in the chain, key and slot."""

    index: int  # type: ignore[assignment]  # hides `tuple.index`
    key: bytes
    slot: int


def block_ids(
    meta: ClusterMetadata, tokens: Prompt, extras: KeyExtras | None = None
) -> list[BlockId]:
    """Return the full blocks of a prompt."""
    if isinstance(tokens, KnownKeys) and tokens.slots:
        return list(map(BlockId, range(len(tokens.keys)), tokens.keys, tokens.slots))
    chain = meta.chain(tokens, extras)
    return list(map(BlockId, range(len(chain.keys)), chain.keys, chain.slots()))


@dataclass(slots=True)
class ReplicaResponses(Generic[T]):
    """The replicas' responses for one block, nearest first, the first error, and who failed."""

    responses: tuple[tuple[Member, T], ...]
    error: KvorumError | None
    failed: tuple[str, ...]

    def require(self) -> tuple[tuple[Member, T], ...]:
        """Return the responses, or raise if no replica responded."""
        if not self.responses:
            raise self.error or UnavailableError("no replica of the block's slot is reachable")
        return self.responses


def pin_ttl_ms(ttl_s: float) -> int:
    """Return the `ttl_ms` of a pin that lasts `ttl_s`, which may be infinite."""
    if ttl_s * 1000 > limits.PIN_TTL_MS_MAX:
        return 0
    return max(math.ceil(ttl_s * 1000), 1)


class _Stat(NamedTuple):
    stat: cache_pb2.BlockStat
    staleness_s: float


class _Request(NamedTuple):
    member: Member
    positions: Sequence[int]


class _NotSentError(UnavailableError):
    """The request was not sent because the node's breaker is open."""


class _Removal:
    """What the responses to a delete or an unpin say about the nodes that it must reach.

    Attributes:
        hosts: the host nodes that have not applied it.
        stale: the members that may be behind the control group.
        zones: the zones that hold a block under the current policy; 0 if no member has said.
    """

    def __init__(self) -> None:
        self.hosts: set[str] = set()
        self.stale: set[str] = set()
        self.zones = 0

    def deleted(self, response: cache_pb2.DeleteResponse) -> Sequence[int]:
        """Record a response and return its counts."""
        self._record(response)
        self.hosts.update(set(response.unconfirmed_hosts) - self.stale)
        return response.deleted_blocks

    def unpinned(self, response: cache_pb2.UnpinResponse) -> Sequence[int]:
        """Record a response and return its misses; raises if it lacks a block's slot."""
        if common_pb2.MISS_REASON_STALE_EPOCH in response.misses:
            raise NotOwnerError(f"a block's slot has left the shard of {response.answerer.node}")
        self._record(response)
        return response.misses

    def _record(self, response: cache_pb2.DeleteResponse | cache_pb2.UnpinResponse) -> None:
        self.zones = max(self.zones, response.zones)
        if response.may_be_stale:
            self.stale.add(response.answerer.node)

    async def send(
        self,
        meta: ClusterMetadata,
        call: Callable[[ClusterMetadata], Awaitable[list[ReplicaResponses[int]]]],
    ) -> list[ReplicaResponses[int]]:
        """Call the members, and again if the namespace now has more replicas than `meta` says."""
        meta = meta.without_home()
        results = await call(meta)
        if self.zones <= (0 if meta.strong else meta.replicas):
            return results
        repeated = await call(replace(meta, replicas=self.zones, strong=False))
        return [
            replace(second, responses=first.responses + second.responses)
            for first, second in zip(results, repeated, strict=True)
        ]

    def doubtful(self, results: Sequence[ReplicaResponses[int]]) -> set[str]:
        """Return the members that responded for a block for which no current member did.

        Raises:
            KvorumError: a block has no response, or another replica says that it is elsewhere.
        """
        names: set[str] = set()
        for result in results:
            responders = {member.name for member, _ in result.require()}
            if responders <= self.stale:
                if isinstance(result.error, STALE_MAP_ERRORS):
                    raise result.error
                names |= responders
        return names


class BlockOps:
    """Sends block operations to the replicas and combines their responses."""

    def __init__(self, rpc: RpcClient, hangs: HangDetector) -> None:
        self._rpc = rpc
        self._hangs = hangs
        self._unawaited: set[asyncio.Task[None]] = set()  # each ends by its call's deadline

    async def close(self) -> None:
        """Cancel the requests that are still in flight to hung nodes."""
        await cancel_all(self._unawaited)

    async def delete(
        self,
        meta: ClusterMetadata,
        blocks: Sequence[BlockId],
        deadline: float,
        unconfirmed: set[str] | None = None,
        *,
        in_bulk: bool = False,
    ) -> int:
        """Delete blocks and their descendants; raises if some block has no reachable replica.

        The names of the replicas and host nodes that did not confirm are added to `unconfirmed`.
        With `in_bulk` they are not counted first, so the result may be too low.
        """
        removal, present = _Removal(), 0
        # A zone without the blocks also sends tombstones, which may reach their holder first.
        # With host nodes, the members have no blocks to count.
        if not in_bulk and (meta.local or meta.reads_hosts):
            present = await self._count_present(meta, blocks, deadline)
        block_results = await removal.send(
            meta,
            lambda meta: self._call_replicas(
                meta,
                blocks,
                _build_delete,
                removal.deleted,
                deadline,
                writes=True,
                hot_copies=True,
            ),
        )
        doubtful = removal.doubtful(block_results)
        if unconfirmed is not None:
            unconfirmed.update(removal.hosts, doubtful, *(one.failed for one in block_results))
        deleted = sum(max(count for _, count in one.responses) for one in block_results)
        return max(deleted, present)

    async def _count_present(
        self, meta: ClusterMetadata, blocks: Sequence[BlockId], deadline: float
    ) -> int:
        """Count blocks in half of the time until `deadline`."""
        halfway = (time.monotonic() + deadline) / 2
        stats = await self.stat(meta, blocks, halfway, Consistency.LINEARIZABLE)
        return sum(stat.reason is None for stat in stats)

    async def touch(
        self, meta: ClusterMetadata, blocks: Sequence[BlockId], lease_s: float, deadline: float
    ) -> int:
        """Mark blocks as used and renew their lease; return how many are present."""
        lease_ms = round(lease_s * 1000)
        block_results = await self._call_replicas(
            meta,
            blocks,
            lambda link, common: (
                link.cache.Touch,
                cache_pb2.TouchRequest(**common, lease_ms=lease_ms, copy=meta.home is not None),
            ),
            lambda response: response.misses,
            deadline,
            hot_copies=True,
        )
        return sum(any(not miss for _, miss in result.responses) for result in block_results)

    async def copy_to_zone(self, meta: ClusterMetadata, hit: Hit, deadline: float) -> Hit:
        """Copy a hit into the client's zone; return it with that zone's nodes as first holders.

        Blocks that are not copied in time keep their holders.
        """
        results: dict[tuple[int, str], int | KvorumError] = {}
        by_node: defaultdict[Member, list[int]] = defaultdict(list)
        near = {member.name for member in meta.map.members if member.zone == meta.zone}
        for position, block in enumerate(hit.blocks):
            own = meta.replicas_of(block.slot)[0]
            # Without a group, no lookup has confirmed the block's nodes.
            is_near = block.group and not near.isdisjoint(block.nodes)
            if own.zone == meta.zone and not is_near:
                by_node[own].append(position)

        def build(link: NodeStubs, common: dict[str, Any]) -> tuple[Any, Any]:
            return link.cache.Touch, cache_pb2.TouchRequest(**common, copy=True, lease_ms=_LEASE_MS)

        async with asyncio.TaskGroup() as group:
            for member, positions in by_node.items():
                if self._rpc.health.of(member.name).hung:
                    continue
                for start in range(0, len(positions), limits.BATCH_ITEMS_MAX):
                    batch = positions[start : start + limits.BATCH_ITEMS_MAX]
                    names = [BlockId(*hit.blocks[position][:3]) for position in batch]
                    call = partial(self._call_node, meta, member, names, build, _MISSES, deadline)
                    group.create_task(_collect(call, member, batch, results))
        blocks = list(hit.blocks)
        for (position, name), miss in results.items():
            if miss == common_pb2.MISS_REASON_UNSPECIFIED:
                nodes = tuple(dict.fromkeys((name, *blocks[position].nodes)))
                blocks[position] = blocks[position]._replace(nodes=nodes)
        return replace(hit, blocks=tuple(blocks))

    async def pin(
        self,
        meta: ClusterMetadata,
        blocks: Sequence[BlockId],
        deadline: float,
        *,
        pinned: bool,
        ttl_ms: int = 0,
    ) -> int:
        """Pin or unpin blocks; return how many are present on at least one replica.

        An unpin raises if only members that may be behind have applied it.
        """
        if not pinned:
            return await self._unpin(meta, blocks, deadline)

        def build(link: NodeStubs, common: dict[str, Any]) -> tuple[Any, Any]:
            return link.cache.Pin, cache_pb2.PinRequest(**common, ttl_ms=ttl_ms)

        # A replica that has not received a recent store yet says nothing about the one that has.
        block_results = await self._call_replicas(
            meta, blocks, build, _MISSES, deadline, is_conclusive=lambda miss: not miss
        )
        count = 0
        for result in block_results:
            if any(not miss for _, miss in result.require()):
                count += 1
            elif isinstance(result.error, OverloadedError):  # only that replica may have the block
                raise result.error
        return count

    async def _unpin(
        self, meta: ClusterMetadata, blocks: Sequence[BlockId], deadline: float
    ) -> int:
        removal, present = _Removal(), 0
        if meta.reads_hosts:  # the members pass it on to all hosts
            present = await self._count_present(meta, blocks, deadline)
        block_results = await removal.send(
            meta,
            lambda meta: self._call_replicas(
                meta,
                blocks,
                lambda link, common: (link.cache.Unpin, cache_pb2.UnpinRequest(**common)),
                removal.unpinned,
                deadline,
                is_conclusive=lambda miss: not miss,
            ),
        )
        if doubtful := removal.doubtful(block_results):
            names = ", ".join(sorted(doubtful))
            raise UnavailableError(f"the unpin has reached only members without a quorum: {names}")
        count = sum(any(not miss for _, miss in one.responses) for one in block_results)
        return max(count, present)

    async def stat(
        self,
        meta: ClusterMetadata,
        blocks: Sequence[BlockId],
        deadline: float,
        consistency: Consistency,
    ) -> list[BlockStat]:
        """Describe blocks; missing ones have a reason."""
        block_results = await self._call_replicas(
            meta,
            blocks,
            lambda link, common: (
                (link.strong_cache if meta.strong else link.cache).Stat,
                cache_pb2.StatRequest(**common, consistency=consistency.number),
            ),
            _stats,
            deadline,
        )
        return [_stat(block, result) for block, result in zip(blocks, block_results, strict=True)]

    async def _call_replicas(  # noqa: PLR0913  # flags are keyword-only
        self,
        meta: ClusterMetadata,
        blocks: Sequence[BlockId],
        build: BuildRequest,
        items_of: Callable[[Any], Sequence[T]],
        deadline: float,
        *,
        writes: bool = False,
        hot_copies: bool = False,
        is_conclusive: Callable[[T], bool] = lambda _: True,
    ) -> list[ReplicaResponses[T]]:
        """Call every replica of every block and return the responses per block.

        `hot_copies` adds the nodes that may cache a hot slot. On the strong tier, one replica
        responds for all. A hung replica is awaited unless another one's response `is_conclusive`.
        """
        if meta.strong:
            return await self._call_first_replica(
                meta, blocks, build, items_of, deadline, writes=writes
            )
        by_node: defaultdict[Member, list[int]] = defaultdict(list)
        members_of = meta.holders_of if hot_copies or meta.local else meta.replicas_of
        replicas: list[Sequence[Member]] = []
        for slot, segment in groupby(blocks, attrgetter("slot")):
            members, start = members_of(slot), len(replicas)
            replicas += [members for _ in segment]
            for member in members:
                by_node[member] += range(start, len(replicas))
        results: dict[tuple[int, str], T | KvorumError] = {}
        pending: dict[asyncio.Task[None], _Request] = {}
        for member, positions in by_node.items():
            turns = asyncio.Semaphore(_BATCHES_MAX)
            for start in range(0, len(positions), limits.BATCH_ITEMS_MAX):
                batch = positions[start : start + limits.BATCH_ITEMS_MAX]
                names = [blocks[position] for position in batch]
                send = partial(self._call_node, meta, member, names, build, items_of, deadline)
                call = partial(_in_turn, turns, send)
                task = asyncio.create_task(_collect(call, member, batch, results))
                pending[task] = _Request(member, batch)
        try:
            await self._wait_unless_hung(pending, results, is_conclusive)
        except BaseException:
            await cancel_all(pending)
            raise
        if writes:
            await cancel_all(pending)
        for task, (member, unanswered) in pending.items():
            self._unawaited.add(task)
            task.add_done_callback(self._unawaited.discard)
            for position in unanswered:
                results.setdefault((position, member.name), hung_error(member))
        return [
            _replica_responses(members, [results[position, member.name] for member in members])
            for position, members in enumerate(replicas)
        ]

    async def _wait_unless_hung(
        self,
        pending: dict[asyncio.Task[None], _Request],
        results: Mapping[tuple[int, str], T | KvorumError],
        is_conclusive: Callable[[T], bool],
    ) -> None:
        """Remove requests as they end, until the rest are redundant and their nodes are hung."""
        while pending:
            done, _ = await asyncio.wait(
                pending, timeout=CHECK_S, return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                del pending[task]
                task.result()
            members = {request.member for request in pending.values()}
            are_hung = all(self._rpc.health.of(member.name).hung for member in members)
            if not pending or (done and not are_hung):
                continue
            awaited = {at for request in pending.values() for at in request.positions}
            found = [(key[0], x) for key, x in results.items() if not isinstance(x, KvorumError)]
            if awaited <= {at for at, _ in found}:
                if are_hung and awaited <= {at for at, one in found if is_conclusive(one)}:
                    return
                for member in members:
                    self._hangs.ping(member)

    async def _call_first_replica(
        self,
        meta: ClusterMetadata,
        blocks: Sequence[BlockId],
        build: BuildRequest,
        items_of: Callable[[Any], Sequence[T]],
        deadline: float,
        *,
        writes: bool,
    ) -> list[ReplicaResponses[T]]:
        """Call the nearest replica of each block, failing over only when that is safe."""
        groups: defaultdict[tuple[Member, ...], list[int]] = defaultdict(list)
        for position, block in enumerate(blocks):
            groups[meta.replicas_of(block.slot)].append(position)
        found: dict[int, ReplicaResponses[T]] = {}
        for replicas, positions in groups.items():
            for start in range(0, len(positions), limits.BATCH_ITEMS_MAX):
                batch = positions[start : start + limits.BATCH_ITEMS_MAX]
                names = [blocks[position] for position in batch]
                call: Callable[..., Any] = partial(
                    self._call_node, meta, blocks=names, build=build, items_of=items_of
                )
                if writes:
                    call = partial(self._delete_at, meta, names, items_of, deadline)
                member, items = await _first_response(
                    self._hangs, replicas, call, deadline, writes=writes
                )
                for at, position in enumerate(batch):
                    item = items if isinstance(items, KvorumError) else items[at]
                    found[position] = _replica_responses([member], [item])
        return [found[position] for position in range(len(blocks))]

    async def _delete_at(
        self,
        meta: ClusterMetadata,
        blocks: Sequence[BlockId],
        counts_of: Callable[[Any], Sequence[Any]],
        final_deadline: float,
        member: Member,
        deadline: float,
    ) -> Sequence[int]:
        """Delete strong blocks through one node, resolving an unknown outcome if possible."""
        ids, positions = self._rpc.write_ids, range(len(blocks))
        with closing(WriteAttempt(ids, member, final_deadline)) as attempt:
            write_id = attempt.next_id(positions)

            def build(link: NodeStubs, common: dict[str, Any]) -> tuple[Any, Any]:
                request = cache_pb2.DeleteRequest(**common, write_id=write_id)
                return link.strong_cache.Delete, request

            try:
                deadline = deadline if write_id else final_deadline
                return await self._call_node(meta, member, blocks, build, counts_of, deadline)
            except KvorumError as error:
                ids.observe(error)
                unknown = grpc_write_error(error, error.__cause__, member.name)
                if isinstance(error, _NotSentError) or not isinstance(unknown, OutcomeUnknownError):
                    raise
                cause = error.__cause__ if unknown is error else error
            found = await OutcomeResolver(self._rpc, self._hangs).resolve(meta, attempt, positions)
        if not found:
            raise unknown from cause
        if refusal := next((one.error for one in found.values() if one.error), None):
            raise refusal
        return [int(found[at].outcome == cache_pb2.PUT_OUTCOME_STORED) for at in positions]

    async def _call_node(
        self,
        meta: ClusterMetadata,
        member: Member,
        blocks: Sequence[BlockId],
        build: BuildRequest,
        items_of: Callable[[Any], Sequence[T]],
        deadline: float,
    ) -> Sequence[T]:
        if not self._rpc.health.allows(member.name):
            raise _NotSentError(f"{member.name} is unavailable: circuit breaker open")
        common = {
            "context": request_context(meta.map_digest),
            "namespace": namespace_ref(meta.namespace, meta.fingerprint_digest),
            "blocks": [common_pb2.BlockRef(key=block.key, slot=block.slot) for block in blocks],
        }
        method, request = build(self._rpc.link(member), common)
        response = await self._rpc.unary(member, method, request, deadline - time.monotonic())
        items = items_of(response)
        if len(items) != len(blocks):
            raise UnavailableError(
                f"response from {member.name}: expected {len(blocks)} items, got {len(items)}"
            )
        return items


def _build_delete(link: NodeStubs, common: dict[str, Any]) -> tuple[Any, Any]:
    return link.cache.Delete, cache_pb2.DeleteRequest(**common)


async def _in_turn(turns: asyncio.Semaphore, call: Callable[[], Awaitable[T]]) -> T:
    async with turns:
        return await call()


async def _first_response(
    hangs: HangDetector,
    replicas: Sequence[Member],
    call: Callable[..., Any],
    deadline: float,
    *,
    writes: bool,
) -> tuple[Member, Any]:
    """Return the first response or the last error, with its replica.

    Raises:
        OutcomeUnknownError: a write may have taken effect, or may still do so.
    """
    last: tuple[Member, KvorumError] | None = None
    for count, member in enumerate(hangs.hung_last(replicas), 1):
        share = len(replicas) - count + 1
        try:
            async with hangs.watch(member, replicas, abandon=not writes):
                return member, await call(
                    member, deadline=share_deadline(deadline, share, time.monotonic())
                )
        except OutcomeUnknownError:
            raise
        except KvorumError as error:
            last = (member, error)
    if last is None:
        raise UnavailableError("the block's slot has no known replica")
    return last


def _stats(response: cache_pb2.StatResponse) -> Sequence[_Stat]:
    staleness_s = response.answerer.staleness_ms / 1000
    return [_Stat(stat, staleness_s) for stat in response.stats]


async def _collect(
    call: Callable[[], Any],
    member: Member,
    batch: Sequence[int],
    results: dict[tuple[int, str], T | KvorumError],
) -> None:
    try:
        items: Sequence[T | KvorumError] = await call()
    except KvorumError as error:
        items = [error] * len(batch)
    results.update(
        {(position, member.name): item for position, item in zip(batch, items, strict=True)}
    )


def _replica_responses(
    members: Sequence[Member], items: Sequence[T | KvorumError]
) -> ReplicaResponses[T]:
    results, error, failed = [], None, []
    for member, item in zip(members, items, strict=True):
        if isinstance(item, KvorumError):
            error = error or item
            failed.append(member.name)
        else:
            results.append((member, item))
    return ReplicaResponses(tuple(results), error, tuple(failed))


def _stat(block: BlockId, result: ReplicaResponses[_Stat]) -> BlockStat:
    holders = [(member, stat.stat) for member, stat in result.responses if not stat.stat.miss]
    if not holders:
        reasons = [parse_miss_reason(stat.stat.miss) for _, stat in result.responses]
        unknown = miss_reason_of(result.error) if result.error else MissReason.NODE_DOWN
        return BlockStat(block.index, block.key, reasons[0] if reasons else unknown)
    nearest = holders[0][1]
    return BlockStat(
        index=block.index,
        key=block.key,
        reason=None,
        size_bytes=nearest.size_bytes,
        parts=nearest.parts,
        group=nearest.group,
        age_s=nearest.age_ms / 1000,
        idle_s=nearest.idle_ms / 1000,
        lease_s=max(stat.lease_ms for _, stat in holders) / 1000,
        pinned=nearest.pinned,
        single_copy=nearest.single_copy,
        pin_s=max(stat.pin_s for _, stat in holders),
        digest=nearest.digest,
        zones=tuple(nearest.zones) or tuple(member.zone for member, _ in holders),
        version=nearest.version,
        staleness_s=result.responses[0][1].staleness_s if nearest.version else 0.0,
    )
