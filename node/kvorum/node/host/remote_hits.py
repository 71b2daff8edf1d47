"""Continues a client's lookup or fetch on other hosts, and then on the members."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Mapping, Sequence
from itertools import groupby, takewhile
from typing import Final

from kvorum.core import limits
from kvorum.core.keys import blocks_per_segment, slot_of
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.core.lookups.loss import Loss
from kvorum.core.status.account import Cause
from kvorum.node.control.holders.locator import Locator
from kvorum.node.control.holders.peers import HostPeers, as_holder, blocks_message, is_host
from kvorum.node.control.holders.remote_blocks import Copy, FoundRun, RemoteBlocks, Source
from kvorum.node.engine.events.base import NamespaceRecord
from kvorum.node.engine.events.blocks import Lookup
from kvorum.node.host.member_blocks import Held, MemberBlocks
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.hosts.changes import Follower
from kvorum.v1 import cache_pb2, common_pb2, edge_pb2, host_pb2

_ROUNDS_MAX: Final = 16
"""Holders that one lookup of a prompt asks."""
_BATCH: Final = limits.BATCH_ITEMS_MAX


class RemoteHits(RemoteBlocks):
    """Adds prompts, members and edges. Hosts come first, because the members are few and small."""

    def __init__(
        self,
        own: host_pb2.Host,
        driver: EngineClient,
        locator: Locator,
        peers: HostPeers,
        changes: Follower,
        members: MemberBlocks,
    ) -> None:
        super().__init__(driver, locator, peers, changes)
        self._own = own
        self._members = members

    async def may_send(self, blocks: edge_pb2.EdgeBlocks) -> bool:
        """Return whether this host has applied the changes that another node's request needs."""
        if blocks.HasField("after_change"):
            return self._changes.has_applied(blocks.after_change)
        return not self._changes.has_lapsed(time.monotonic())

    # Lookups

    async def find_prefix(
        self, record: NamespaceRecord, keys: Sequence[bytes], first: int, lease_ms: int
    ) -> AsyncIterator[FoundRun | Loss]:
        """Yield the blocks of a prompt from position `first` on, up to one that no node has.

        Then yield what became of that block and the later ones.
        """
        unreachable, lacking = self._peers.unreachable(), set[str]()
        has_stale_holder = False
        size = blocks_per_segment(record.fingerprint.block_tokens)
        for _ in range(_ROUNDS_MAX):
            if first == len(keys):
                return
            wanted, ancestors = keys[first:][:_BATCH], keys[first - first % size : first]
            host = await self._locate_furthest(record, keys[first:], unreachable | lacking)
            found: list[Held] = []
            if isinstance(host, Loss) or host.name in self._peers.health.avoided(time.monotonic()):
                found = await self._prefix_on_members(record, keys, first, lease_ms)
            if not found:
                if isinstance(host, Loss):
                    yield self._explained(host, record, [*ancestors, keys[first]], has_stale_holder)
                    return
                stats = await self._describe(host, record, wanted, lease_ms, ancestors)
                found = [Held(host, stat) for stat in _leading(stats)]
                if not found:
                    has_stale_holder |= bool(stats)
                    self._counters["stale_locations"] += 1
                    lacking.add(host.name)
                    continue
            self._remember_prefix(record, keys, first, found)
            await self._announce(record, keys)
            found = await self._with_own(record, wanted, found, lease_ms)
            for name, run in groupby(found, lambda one: _shown_name(one.holder)):
                stats = [one.stat for one in run]
                yield FoundRun(name, first, stats)
                first += len(stats)
            lacking.clear()
            has_stale_holder = False

    def _explained(
        self, loss: Loss, record: NamespaceRecord, keys: Sequence[bytes], has_stale_holder: bool
    ) -> Loss:
        """Correct the directory's loss of the last key: it takes any removal for an eviction."""
        if loss.blocks and self._changes.has_named(record.id, keys):
            return Loss(Cause.REMOVED, loss.blocks)
        if has_stale_holder and loss.cause is Cause.UNREACHABLE:  # it has yet to publish that
            return Loss(Cause.EVICTED, loss.blocks, loss.blocks)
        return loss

    async def find_independent(
        self, record: NamespaceRecord, keys: Sequence[bytes], lease_ms: int
    ) -> AsyncIterator[FoundRun]:
        """Like `find_each`, but also on the members. Each block is a segment by itself."""
        missing = dict(enumerate(keys))
        async for run in self.find_each(record, keys, lease_ms):
            del missing[run.first]
            yield run
        slots = {key: slot_of(key) for key in missing.values()}
        found = await self._on_members(record, slots, (), lease_ms, set())
        for at, key in missing.items():
            if (held := found.get(key)) is not None:
                self._remember(record, (key,), Source(held.holder, ()))
                yield FoundRun(_shown_name(held.holder), at, (held.stat,))

    async def add_members(
        self,
        record: NamespaceRecord,
        blocks: Sequence[common_pb2.BlockRef],
        stats: Sequence[cache_pb2.BlockStat],
    ) -> set[bytes]:
        """Add the members' blocks and pins to this host's `stats`.

        Returns:
            The keys that all replicas which respond have pinned.
        """
        slots = {block.key: block.slot for block in blocks}
        after_change = self._changes.last_change(record.id, slots)
        answers = await self._members.describe(record, slots, after_change)
        for answer in answers:
            for block, stat in zip(blocks, stats, strict=True):
                other = answer.stats.get(block.key)
                if other is None or other.miss:
                    continue
                if stat.miss:
                    stat.CopyFrom(other)
                stat.pinned |= other.pinned
                stat.pin_s = max(stat.pin_s, other.pin_s)
        described = {key for answer in answers for key in answer.stats}
        return described - {key for x in answers for key, one in x.stats.items() if not one.pinned}

    async def _locate_furthest(
        self, record: NamespaceRecord, keys: Sequence[bytes], excluded: set[str]
    ) -> host_pb2.Host | Loss:
        """The first request includes the avoided holders, so that a miss needs no second."""
        host = await self._locator.furthest(record, keys, excluded)
        if isinstance(host, Loss):
            return host
        avoided = self._peers.health.avoided(time.monotonic())
        if host.name not in avoided:
            return host
        other = await self._locator.furthest(record, keys, excluded | avoided)
        return host if isinstance(other, Loss) else other

    async def _prefix_on_members(
        self, record: NamespaceRecord, keys: Sequence[bytes], first: int, lease_ms: int
    ) -> list[Held]:
        """The first block goes ahead, so that a miss involves one shard and leases nothing."""
        size = blocks_per_segment(record.fingerprint.block_tokens)
        start, end = first - first % size, min(first + _BATCH, len(keys))
        ancestors, slots = keys[start:first], {keys[first]: slot_of(keys[start])}
        if not await self._on_members(record, slots, ancestors, 0, set()):
            return []
        for head in range(start, end, size):
            slot = slot_of(keys[head])
            if not self._members.candidates(slot):
                break
            slots |= dict.fromkeys(keys[max(head, first) : min(head + size, end)], slot)
        found = await self._on_members(record, slots, ancestors, lease_ms, set())
        return [found[key] for key in takewhile(found.__contains__, keys[first:end])]

    async def _on_members(
        self,
        record: NamespaceRecord,
        slots: Mapping[bytes, int],
        ancestors: Sequence[bytes],
        lease_ms: int,
        excluded: set[str],
    ) -> dict[bytes, Held]:
        if not any(map(self._members.candidates, set(slots.values()))):
            return {}
        after_change = self._changes.last_change(record.id, [*ancestors, *slots])
        return await self._members.find(record, slots, after_change, lease_ms, excluded)

    def _remember_prefix(
        self, record: NamespaceRecord, keys: Sequence[bytes], first: int, found: Sequence[Held]
    ) -> None:
        size = blocks_per_segment(record.fingerprint.block_tokens)
        positions = range(first, first + len(found))
        runs = groupby(positions, lambda at: (at - at % size, found[at - first].holder))
        for (start, holder), run in runs:
            source = Source(holder, keys[start : start + size])
            self._remember(record, [keys[at] for at in run], source)

    async def _announce(self, record: NamespaceRecord, keys: Sequence[bytes]) -> None:
        """Give the engine the prompt's order, so that copies do not evict their own prefix."""
        size = blocks_per_segment(record.fingerprint.block_tokens)
        digest = record.fingerprint.digest()
        event = Lookup(record.id, digest, tuple(keys), (True,) * len(keys), 0, describe=False)
        event.mode = LookupMode.ANNOUNCE
        event.successors = tuple(keys[size::size])
        await self._driver.apply(event)

    async def _with_own(
        self, record: NamespaceRecord, keys: Sequence[bytes], found: Sequence[Held], lease_ms: int
    ) -> list[Held]:
        """Add the blocks that this host has after a gap, among those found and beyond them.

        A copy does not replace them, so the client must read this host's version.
        """
        own = await self.describe_own(record, keys, lease_ms)
        own = own[: len(found)] + _leading(own[len(found) :])
        return [found[at] if stat.miss else Held(self._own, stat) for at, stat in enumerate(own)]

    # Copies

    async def _holders(self, copy: Copy, excluded: set[str]) -> dict[bytes, host_pb2.Host]:
        holders = await super()._holders(copy, excluded)
        unknown = {key: slot for key, slot in copy.absent.items() if key not in holders}
        found = await self._on_members(copy.record, unknown, copy.prompt, 0, excluded)
        return holders | {key: held.holder for key, held in found.items()}

    async def _fill(self, copy: Copy, holder: host_pb2.Host, keys: Sequence[bytes]) -> bool:
        """Copy a member's blocks from the edge of their slot, as far as that has them."""
        if is_host(holder):
            return await super()._fill(copy, holder, keys)
        edges, slots = self._members.edges(), dict(copy.absent)
        for edge, run in groupby(keys, lambda key: edges.edge_of(slots[key])):
            wanted = {key: slots[key] for key in run}
            if edge is not None and edge.name not in self._peers.health.avoided(time.monotonic()):
                await self._fill_from_edge(copy, as_holder(edge), wanted)
            rest = [key for key in wanted if key in copy.absent]
            if rest and not await super()._fill(copy, holder, rest):
                return False
        return True

    async def _fill_from_edge(
        self, copy: Copy, edge: host_pb2.Host, slots: Mapping[bytes, int]
    ) -> None:
        """An edge may be seconds behind, so it sends only the versions that a member has now."""
        with self._changes.copying(copy.record.id, copy.prompt) as running:
            found = await self._members.find(copy.record, slots, running.after_change, 0, ())
            if len(found) == len(slots):
                request = edge_pb2.FillRequest(
                    blocks=blocks_message(copy.record, slots),
                    groups=[found[key].stat.group for key in slots],
                )
                await self._transfer(copy, running, edge, request)


def _shown_name(holder: host_pb2.Host) -> str:
    """A client would read from a member whose name it knows, and this host would get no copy."""
    return holder.name if is_host(holder) else f"member:{holder.name}"


def _leading(stats: Sequence[cache_pb2.BlockStat]) -> list[cache_pb2.BlockStat]:
    return list(takewhile(lambda stat: not stat.miss, stats))
