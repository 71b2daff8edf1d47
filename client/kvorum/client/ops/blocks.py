"""Keeping: delete, touch, pin, unpin and stat, at every replica of the blocks."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar

from kvorum.client.buffers.tensors import Array
from kvorum.client.cluster.metadata import View
from kvorum.client.errors import miss_of, reason_of, write_error
from kvorum.client.policy import Consistency
from kvorum.client.results import BlockStat
from kvorum.client.transport.rpc import Caller, Link, namespace_ref, request_context
from kvorum.core import limits
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.extras import KeyExtras
from kvorum.core.miss_reason import MissReason
from kvorum.placement import Member
from kvorum.v1 import cache_pb2, common_pb2

T = TypeVar("T")

Ask: TypeAlias = "Callable[[Link, dict[str, Any]], tuple[Any, Any]]"
"""Returns the method of a link and the request, given the fields that all requests share."""


@dataclass(frozen=True, slots=True)
class BlockName:
    """A block as the calls here name it: position in the chain, key and slot."""

    index: int
    key: bytes
    slot: int


def names_of(view: View, tokens: Array, extras: KeyExtras | None = None) -> list[BlockName]:
    """Return the full blocks of a prompt."""
    chain = view.chain(tokens, extras)
    return [BlockName(at, key, chain.slot(at)) for at, key in enumerate(chain.keys)]


@dataclass(frozen=True, slots=True)
class Answers(Generic[T]):
    """What the replicas of one block said, nearest first, and the first error if one failed."""

    given: tuple[tuple[Member, T], ...]
    error: KvorumError | None

    def require(self) -> tuple[tuple[Member, T], ...]:
        """Return what was said.

        Raises:
            KvorumError: no replica answered.
        """
        if not self.given:
            raise self.error or UnavailableError("no replica of the block's slot can be reached")
        return self.given


class _Stat(NamedTuple):
    """What one node said of one block, and how many seconds old that may be."""

    told: cache_pb2.BlockStat
    staleness_s: float


class _NotAskedError(UnavailableError):
    """A node was not even asked."""


class Keeping:
    """Calls about blocks that carry no payload.

    Args:
        caller: calls nodes.
    """

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def delete(self, view: View, blocks: Sequence[BlockName], end: float) -> int:
        """Delete blocks and what continues them; return how many went.

        Raises:
            KvorumError: no replica of a block could be told.
        """
        answers = await self._ask_all(
            view,
            blocks,
            lambda link, common: (link.cache.Delete, cache_pb2.DeleteRequest(**common)),
            lambda response: response.deleted_blocks,
            end,
            writes=True,
            copies=True,
        )
        return sum(max(count for _, count in answer.require()) for answer in answers)

    async def touch(
        self, view: View, blocks: Sequence[BlockName], lease_s: float, end: float
    ) -> int:
        """Mark blocks as used and renew their lease; return how many are there."""
        lease_ms = round(lease_s * 1000)
        answers = await self._ask_all(
            view,
            blocks,
            lambda link, common: (
                link.cache.Touch,
                cache_pb2.TouchRequest(**common, lease_ms=lease_ms),
            ),
            lambda response: response.misses,
            end,
            copies=True,
        )
        return sum(any(not miss for _, miss in answer.given) for answer in answers)

    async def pin(
        self, view: View, blocks: Sequence[BlockName], end: float, *, pinned: bool
    ) -> int:
        """Pin or unpin blocks; return how many of them at least one replica holds.

        Raises:
            KvorumError: no replica of a block could be told.
        """

        def ask(link: Link, common: dict[str, Any]) -> tuple[Any, Any]:
            if pinned:
                return link.cache.Pin, cache_pb2.PinRequest(**common)
            return link.cache.Unpin, cache_pb2.UnpinRequest(**common)

        answers = await self._ask_all(view, blocks, ask, lambda response: response.misses, end)
        return sum(any(not miss for _, miss in answer.require()) for answer in answers)

    async def stat(
        self, view: View, blocks: Sequence[BlockName], end: float, consistency: Consistency
    ) -> list[BlockStat]:
        """Describe blocks; what no replica describes has a reason."""
        answers = await self._ask_all(
            view,
            blocks,
            lambda link, common: (
                link.cache.Stat,
                cache_pb2.StatRequest(**common, consistency=consistency.number),
            ),
            _stats,
            end,
        )
        return [_stat(block, answer) for block, answer in zip(blocks, answers, strict=True)]

    async def _ask_all(  # noqa: PLR0913  # flags are given by name
        self,
        view: View,
        blocks: Sequence[BlockName],
        ask: Ask,
        items_of: Callable[[Any], Sequence[T]],
        end: float,
        *,
        writes: bool = False,
        copies: bool = False,
    ) -> list[Answers[T]]:
        """Ask every replica of every block; return the answers for each block.

        With `copies` also nodes that may hold one because its slot is hot. On the strong tier one
        replica answers for all: the nearest that does.
        """
        if view.strong:
            return await self._ask_first(view, blocks, ask, items_of, end, writes=writes)
        by_node: defaultdict[Member, list[int]] = defaultdict(list)
        members_of = view.holders_of if copies else view.replicas_of
        replicas = [members_of(block.slot) for block in blocks]
        for position, members in enumerate(replicas):
            for member in members:
                by_node[member].append(position)
        given: dict[tuple[int, Member], T | KvorumError] = {}
        async with asyncio.TaskGroup() as group:
            for member, positions in by_node.items():
                for start in range(0, len(positions), limits.BATCH_ITEMS_MAX):
                    batch = positions[start : start + limits.BATCH_ITEMS_MAX]
                    names = [blocks[position] for position in batch]
                    call = partial(self._ask_one, view, member, names, ask, items_of, end)
                    group.create_task(_collect(call, member, batch, given))
        return [
            _answers(members, [given[position, member] for member in members])
            for position, members in enumerate(replicas)
        ]

    async def _ask_first(
        self,
        view: View,
        blocks: Sequence[BlockName],
        ask: Ask,
        items_of: Callable[[Any], Sequence[T]],
        end: float,
        *,
        writes: bool,
    ) -> list[Answers[T]]:
        """Ask one replica of every block, and the next one where that is sure to have done nothing.

        Raises:
            OutcomeUnknownError: a write may have taken effect, or may still do so.
        """
        groups: defaultdict[tuple[Member, ...], list[int]] = defaultdict(list)
        for position, block in enumerate(blocks):
            groups[view.replicas_of(block.slot)].append(position)
        found: dict[int, Answers[T]] = {}
        for replicas, positions in groups.items():
            for start in range(0, len(positions), limits.BATCH_ITEMS_MAX):
                batch = positions[start : start + limits.BATCH_ITEMS_MAX]
                names = [blocks[position] for position in batch]
                call = partial(self._ask_one, view, blocks=names, ask=ask, items_of=items_of)
                member, items = await _first(replicas, call, end, writes=writes)
                for at, position in enumerate(batch):
                    item = items if isinstance(items, KvorumError) else items[at]
                    found[position] = _answers([member], [item])
        return [found[position] for position in range(len(blocks))]

    async def _ask_one(
        self,
        view: View,
        member: Member,
        blocks: Sequence[BlockName],
        ask: Ask,
        items_of: Callable[[Any], Sequence[T]],
        end: float,
    ) -> Sequence[T]:
        """Ask one node about some blocks.

        Raises:
            KvorumError: what the node answered, or what became of the call.
        """
        if not self._caller.health.allows(member.name):
            raise _NotAskedError(f"{member.name} does not answer")
        common = {
            "context": request_context(view.map_digest),
            "namespace": namespace_ref(view.namespace, view.fingerprint_digest),
            "blocks": [common_pb2.BlockRef(key=block.key, slot=block.slot) for block in blocks],
        }
        method, request = ask(self._caller.link(member), common)
        response = await self._caller.unary(member, method, request, end - time.monotonic())
        items = items_of(response)
        if len(items) != len(blocks):
            raise UnavailableError(f"{member.name} answered another number of items")
        return items


async def _first(
    replicas: Sequence[Member],
    call: Callable[..., Any],
    end: float,
    *,
    writes: bool,
) -> tuple[Member, Any]:
    """Return the first answer, or the last error, with the replica that it came from.

    Raises:
        OutcomeUnknownError: a write may have taken effect, or may still do so.
    """
    last: tuple[Member, KvorumError] | None = None
    for count, member in enumerate(replicas, 1):
        left_s = max(end - time.monotonic(), 0.0)
        share = 1 if writes else len(replicas) - count + 1
        try:
            return member, await call(member, end=time.monotonic() + left_s / share)
        except KvorumError as error:
            if writes and not isinstance(error, _NotAskedError):
                known = write_error(error, error.__cause__, member.name)
                if known is not error:
                    raise known from error
            last = (member, error)
    if last is None:
        raise UnavailableError("no replica of the block's slot is known")
    return last


def _stats(response: cache_pb2.StatResponse) -> Sequence[_Stat]:
    staleness_s = response.answerer.staleness_ms / 1000
    return [_Stat(stat, staleness_s) for stat in response.stats]


async def _collect(
    call: Callable[[], Any],
    member: Member,
    batch: Sequence[int],
    given: dict[tuple[int, Member], T | KvorumError],
) -> None:
    try:
        items: Sequence[T | KvorumError] = await call()
    except KvorumError as error:
        items = [error] * len(batch)
    given.update({(position, member): item for position, item in zip(batch, items, strict=True)})


def _answers(members: Sequence[Member], items: Sequence[T | KvorumError]) -> Answers[T]:
    given, error = [], None
    for member, item in zip(members, items, strict=True):
        if isinstance(item, KvorumError):
            error = error or item
        else:
            given.append((member, item))
    return Answers(tuple(given), error)


def _stat(block: BlockName, answer: Answers[_Stat]) -> BlockStat:
    holders = [(member, stat.told) for member, stat in answer.given if not stat.told.miss]
    if not holders:
        reasons = [miss_of(stat.told.miss) for _, stat in answer.given]
        unknown = reason_of(answer.error) if answer.error else MissReason.NODE_DOWN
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
        digest=nearest.digest,
        zones=tuple(nearest.zones) or tuple(member.zone for member, _ in holders),
        version=nearest.version,
        staleness_s=answer.given[0][1].staleness_s if nearest.version else 0.0,
    )
