"""Finds blocks on hosts, and copies them to this node when a client fetches them."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence
from itertools import groupby, takewhile
from typing import Any, Final, NamedTuple

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.status.host_status import slow_holder_counters
from kvorum.node.control.cluster.single_flight import SingleFlight
from kvorum.node.control.holders.holder_health import RecentCopies
from kvorum.node.control.holders.locator import Locator
from kvorum.node.control.holders.peers import CopyProgress, HostPeers, blocks_message
from kvorum.node.control.rpc.proto_conversion import block_stat
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord
from kvorum.node.engine.events.blocks import Stat, Touch
from kvorum.node.runtime.driver import EngineClient
from kvorum.node.runtime.process import ignore_exception
from kvorum.placement.hosts.changes import Follower, RunningCopy
from kvorum.v1 import cache_pb2, edge_pb2, host_pb2

SOURCES_MAX: Final = 65_536
"""Blocks whose holder is remembered from their lookup to their fetch."""
_ATTEMPTS: Final = 3
"""Holders from which one block is requested."""
_DESCRIBE_S: Final = 1.0
_BATCH: Final = limits.BATCH_ITEMS_MAX


class FoundRun(NamedTuple):
    """Consecutive blocks on one host, from position `first` of the keys that were looked up."""

    host: str
    first: int
    stats: Sequence[cache_pb2.BlockStat]


class Source(NamedTuple):
    """A block's holder, and the keys of its segment."""

    host: host_pb2.Host
    segment: Sequence[bytes]


class Copy(NamedTuple):
    """A copy in progress.

    Attributes:
        prompt: the requested keys and their ancestors, whose delete covers them too.
        absent: the slots of those that have not arrived, by key.
    """

    record: NamespaceRecord
    prompt: Sequence[bytes]
    absent: dict[bytes, int]


class RemoteBlocks:
    """Lookups on hosts, and copies from them."""

    def __init__(
        self,
        driver: EngineClient,
        locator: Locator,
        peers: HostPeers,
        changes: Follower,
    ) -> None:
        self._counters = Counter(received_bytes=0, copies=0, failed_copies=0, stale_locations=0)
        self._recent = RecentCopies()
        self._driver = driver
        self._locator = locator
        self._peers = peers
        self._changes = changes
        self._fills: dict[asyncio.Task[bool], RunningCopy] = {}
        self._sources: OrderedDict[tuple[NamespaceId, bytes], Source] = OrderedDict()
        self._copying = SingleFlight[tuple[NamespaceId, bytes]]()

    @property
    def counters(self) -> Mapping[str, int]:
        """For the node's status."""
        now_s = time.monotonic()
        slow = slow_holder_counters(self._peers.health.confirmed(now_s))
        return {**self._counters, **self._recent.counters(now_s), **slow}

    async def _locate_each(
        self, record: NamespaceRecord, keys: Sequence[bytes], excluded: set[str]
    ) -> list[tuple[host_pb2.Host, list[bytes]]]:
        """The first request includes the avoided holders, so that a miss needs no second."""
        holders = await self._locator.each(record, keys, excluded)
        avoided = self._peers.health.avoided(time.monotonic())
        slow_keys = [key for host, some in holders if host.name in avoided for key in some]
        if not slow_keys:
            return holders
        better = await self._locator.each(record, slow_keys, excluded | avoided)
        moved = {key for _, some in better for key in some}
        kept = [(host, [key for key in some if key not in moved]) for host, some in holders]
        return better + [(host, some) for host, some in kept if some]

    # Changes. A copy must not bring back a block whose delete this node has applied.

    async def _unless_outdated(self, fill: Coroutine[Any, Any, bool], copy: RunningCopy) -> bool:
        """Return the result of a fill; False if `cancel_outdated` has ended it."""
        task = asyncio.create_task(fill)
        task.add_done_callback(ignore_exception)
        self._fills[task] = copy
        try:
            await asyncio.wait([task])
        finally:
            del self._fills[task]
            task.cancel()
        return not task.cancelled() and task.result()

    def cancel_outdated(self) -> None:
        """Cancel the copies of blocks that a change has named since their request."""
        for task, copy in self._fills.items():
            if copy.is_outdated:
                task.cancel()

    # Lookups

    async def find_each(
        self, record: NamespaceRecord, keys: Sequence[bytes], lease_ms: int
    ) -> AsyncIterator[FoundRun]:
        """Yield those of up to `BATCH_ITEMS_MAX` independent blocks that other hosts have."""
        missing, excluded = dict(enumerate(keys)), self._peers.unreachable()
        for _ in range(_ATTEMPTS):
            holders = await self._locate_each(record, list(missing.values()), excluded)
            calls = (self._describe(host, record, some, lease_ms) for host, some in holders)
            found: dict[bytes, tuple[str, cache_pb2.BlockStat]] = {}
            stale = set()
            for (host, some), stats in zip(holders, await asyncio.gather(*calls), strict=True):
                present = {key: x for key, x in zip(some, stats, strict=False) if not x.miss}
                self._remember(record, list(present), Source(host, ()))
                found |= {key: (host.name, stat) for key, stat in present.items()}
                if len(present) < len(set(some)):
                    stale.add(host.name)
            for at in [at for at, key in missing.items() if key in found]:
                name, stat = found[missing.pop(at)]
                yield FoundRun(name, at, (stat,))
            if not stale:
                return
            self._counters["stale_locations"] += len(stale)
            excluded |= stale

    async def describe_own(
        self, record: NamespaceRecord, keys: Sequence[bytes], lease_ms: int
    ) -> list[cache_pb2.BlockStat]:
        """Describe and lease this node's blocks, whether or not it has their ancestors."""
        if not keys:
            return []
        digest = record.fingerprint.digest()
        if lease_ms:
            await self._driver.apply(Touch(record.id, digest, tuple(keys), lease_ms))
        return list(map(block_stat, await self._driver.apply(Stat(record.id, digest, tuple(keys)))))

    async def _describe(
        self,
        host: host_pb2.Host,
        record: NamespaceRecord,
        keys: Sequence[bytes],
        lease_ms: int,
        ancestors: Sequence[bytes] = (),
    ) -> Sequence[cache_pb2.BlockStat]:
        """Call `describe_own` on another host; return nothing if that fails."""
        blocks = blocks_message(record, dict.fromkeys(keys, 0))
        blocks.after_change = self._changes.last_change(record.id, [*ancestors, *keys])
        try:
            with self._peers.read_from(host) as peer:
                request = host_pb2.DescribeRequest(
                    context=peer.context,
                    blocks=blocks,
                    created=record.created,
                    lease_ms=lease_ms,
                )
                response = await peer.rpc.call(peer.rpc.host.Describe, request, _DESCRIBE_S)
        except KvorumError:
            return ()
        stats = dict(zip(dict.fromkeys(keys), response.stats, strict=False))
        return [stats[key] for key in takewhile(stats.__contains__, keys)]

    def _remember(self, record: NamespaceRecord, keys: Sequence[bytes], source: Source) -> None:
        for key in keys:
            self._sources[record.id, key] = source
            self._sources.move_to_end((record.id, key))
        while len(self._sources) > SOURCES_MAX:
            self._sources.popitem(last=False)

    # Copies

    async def copy(
        self,
        record: NamespaceRecord,
        slots: Mapping[bytes, int],
        source: host_pb2.Host | None = None,
    ) -> None:
        """Copy the absent blocks of `slots` (key to slot) in order, from `source` or any holder.

        Ranks fetch the same blocks at once, and a rank's threads fetch a prompt's windows in any
        order. So a copy includes the start of its segment, and waits for those that overlap it.
        """
        first = next(iter(slots), b"")
        if (known := self._sources.get((record.id, first))) is not None:
            slots = {**dict.fromkeys(takewhile(first.__ne__, known.segment), slots[first]), **slots}
        keys = list(slots)
        if source is not None:
            self._remember(record, keys, Source(source, ()))
        names = [(record.id, key) for key in keys]
        await self._copying.wait(names)
        with self._copying.claim(names):
            for start in range(0, len(keys), _BATCH):
                batch = keys[start : start + _BATCH]
                stats = await self.describe_own(record, batch, 0)
                absent = {key: slots[key] for key, x in zip(batch, stats, strict=True) if x.miss}
                await self._copy_batch(Copy(record, batch, absent))

    async def _copy_batch(self, copy: Copy) -> None:
        excluded = self._peers.unreachable()
        for _ in range(_ATTEMPTS):
            if not copy.absent:
                return
            holders = await self._holders(copy, excluded)
            for key in copy.absent.keys() - holders.keys():
                del copy.absent[key]
            for holder, run in groupby(list(copy.absent), holders.__getitem__):
                if not await self._fill(copy, holder, list(run)):
                    return  # there is no room here
            excluded |= {holders[key].name for key in copy.absent}

    async def _holders(self, copy: Copy, excluded: set[str]) -> dict[bytes, host_pb2.Host]:
        """Prefer the lookup's holders: a fetch reads only the version that the lookup found."""
        holders = {}
        for key in copy.absent:
            source = self._sources.get((copy.record.id, key))
            if source is not None and source.host.name not in excluded:
                holders[key] = source.host
        unknown = [key for key in copy.absent if key not in holders]
        for host, some in await self._locate_each(copy.record, unknown, excluded):
            holders |= dict.fromkeys(some, host)
        return holders

    async def _fill(self, copy: Copy, holder: host_pb2.Host, keys: Sequence[bytes]) -> bool:
        """`_transfer` blocks that the holder should have, and count the outcome."""
        blocks = blocks_message(copy.record, {key: copy.absent[key] for key in keys})
        is_accepted = True
        try:
            with self._changes.copying(copy.record.id, copy.prompt) as running:
                request = edge_pb2.FillRequest(blocks=blocks)
                is_accepted = await self._transfer(copy, running, holder, request)
        finally:  # the client's deadline cancels it
            has_failed = not is_accepted or not copy.absent.keys().isdisjoint(keys)
            self._counters.update(copies=1, failed_copies=int(has_failed))
            self._recent.record(time.monotonic(), has_failed=has_failed)
        return is_accepted

    async def _transfer(
        self, copy: Copy, running: RunningCopy, holder: host_pb2.Host, request: edge_pb2.FillRequest
    ) -> bool:
        """Copy blocks and remove them from `copy.absent`; return False if one was rejected."""
        progress, blocks = CopyProgress(), request.blocks
        blocks.after_change = running.after_change

        def on_block(position: int, size_bytes: int) -> None:
            copy.absent.pop(blocks.blocks[position].key, None)
            self._counters["received_bytes"] += size_bytes
            progress.size_bytes += size_bytes

        if running.is_outdated:
            return False
        with contextlib.suppress(KvorumError), self._peers.read_from(holder, progress) as peer:
            request.context.CopyFrom(peer.context)
            fill = peer.filler.fill(request, on_block)
            progress.is_accepted = await self._unless_outdated(fill, running)
        return progress.is_accepted
