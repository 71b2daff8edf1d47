"""Finds blocks on other hosts, and copies them to this one when a client fetches them."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from itertools import groupby, takewhile
from typing import Any, Final, NamedTuple

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.host_status import slow_holder_counters
from kvorum.core.keys import blocks_per_segment
from kvorum.core.lookup_mode import LookupMode
from kvorum.node.driver import EngineClient
from kvorum.node.engine.events import Lookup, NamespaceId, NamespaceRecord, Stat, Touch
from kvorum.node.host.holder_health import RecentCopies
from kvorum.node.host.locator import Locator
from kvorum.node.host.peers import CopyProgress, HostPeers, blocks_message
from kvorum.node.rpc.proto_conversion import block_stat
from kvorum.node.runtime import ignore_exception
from kvorum.placement.host_changes import Follower
from kvorum.v1 import cache_pb2, edge_pb2, host_pb2

SOURCES_MAX: Final = 65_536
"""Blocks whose holder is remembered from their lookup to their fetch."""
_ROUNDS_MAX: Final = 16
"""Hosts that one lookup of a prompt asks."""
_ATTEMPTS: Final = 2
"""Holders from which one block is requested."""
_DESCRIBE_S: Final = 1.0
_BATCH: Final = limits.BATCH_ITEMS_MAX


class FoundRun(NamedTuple):
    """Consecutive blocks on one host, from position `first` of the keys that were looked up."""

    host: str
    first: int
    stats: Sequence[cache_pb2.BlockStat]


class _Source(NamedTuple):
    """A block's holder, and the keys of its segment."""

    host: host_pb2.Host
    segment: Sequence[bytes]


class RemoteBlocks:
    """Lookups and copies between hosts."""

    def __init__(
        self,
        own: host_pb2.Host,
        driver: EngineClient,
        locator: Locator,
        peers: HostPeers,
        changes: Follower,
    ) -> None:
        self._counters = Counter(received_bytes=0, copies=0, failed_copies=0, stale_locations=0)
        self._recent = RecentCopies()
        self._own = own
        self._driver = driver
        self._locator = locator
        self._peers = peers
        self._changes = changes
        self._fills: dict[asyncio.Task[bool], Callable[[], bool]] = {}
        self._sources: OrderedDict[tuple[NamespaceId, bytes], _Source] = OrderedDict()
        self._copying: dict[tuple[NamespaceId, bytes], asyncio.Event] = {}

    @property
    def counters(self) -> Mapping[str, int]:
        """For the node's status."""
        now_s = time.monotonic()
        slow = slow_holder_counters(self._peers.health.confirmed(now_s))
        return {**self._counters, **self._recent.counters(now_s), **slow}

    # Holders. The first request includes the avoided ones, so that a miss needs no second.

    async def _locate_furthest(
        self, record: NamespaceRecord, keys: Sequence[bytes], excluded: set[str]
    ) -> host_pb2.Host | None:
        host = await self._locator.furthest(record, keys, excluded)
        if host is None:
            return None
        avoided = self._peers.health.avoided(time.monotonic())
        if host.name not in avoided:
            return host
        return await self._locator.furthest(record, keys, excluded | avoided) or host

    async def _locate_each(
        self, record: NamespaceRecord, keys: Sequence[bytes], excluded: set[str]
    ) -> list[tuple[host_pb2.Host, list[bytes]]]:
        holders = await self._locator.each(record, keys, excluded)
        avoided = self._peers.health.avoided(time.monotonic())
        slow_keys = [key for host, some in holders if host.name in avoided for key in some]
        if not slow_keys:
            return holders
        better = await self._locator.each(record, slow_keys, excluded | avoided)
        moved = {key for _, some in better for key in some}
        kept = [(host, [key for key in some if key not in moved]) for host, some in holders]
        return better + [(host, some) for host, some in kept if some]

    # Changes. A copy must not bring back a block whose delete this host has applied.

    def _request(
        self, record: NamespaceRecord, keys: Sequence[bytes], prompt: Iterable[bytes]
    ) -> edge_pb2.EdgeBlocks:
        """`prompt` has the `keys` and their ancestors, whose delete covers them too."""
        blocks = blocks_message(record, keys)
        blocks.after_change = self._changes.last_change(record.id, prompt)
        return blocks

    def may_send(self, blocks: edge_pb2.EdgeBlocks) -> bool:
        """Return whether this host has applied the changes that another one's request needs."""
        if blocks.HasField("after_change"):
            return self._changes.has_applied(blocks.after_change)
        return not self._changes.has_lapsed(time.monotonic())  # as a host of 0.5.0 assumes

    async def _unless_outdated(
        self, fill: Coroutine[Any, Any, bool], is_outdated: Callable[[], bool]
    ) -> bool:
        """Return the result of a fill; False if `cancel_outdated` has ended it."""
        task = asyncio.create_task(fill)
        task.add_done_callback(ignore_exception)
        self._fills[task] = is_outdated
        try:
            await asyncio.wait([task])
        finally:
            del self._fills[task]
            task.cancel()
        return not task.cancelled() and task.result()

    def cancel_outdated(self) -> None:
        """Cancel the copies of blocks that a change has named since their request."""
        for task, is_outdated in self._fills.items():
            if is_outdated():
                task.cancel()

    # Lookups

    async def find_prefix(
        self, record: NamespaceRecord, keys: Sequence[bytes], first: int, lease_ms: int
    ) -> AsyncIterator[FoundRun]:
        """Yield the blocks of a prompt from position `first` on, up to one that no host has."""
        unreachable, lacking = self._peers.unreachable(), set[str]()
        size = blocks_per_segment(record.fingerprint.block_tokens)
        for _ in range(_ROUNDS_MAX):
            if first == len(keys):
                return
            host = await self._locate_furthest(record, keys[first:], unreachable | lacking)
            if host is None:
                return
            wanted, ancestors = keys[first:][:_BATCH], keys[first - first % size : first]
            stats = _leading(await self._describe(host, record, wanted, lease_ms, ancestors))
            if not stats:
                self._counters["stale_locations"] += 1
                lacking.add(host.name)
                continue
            end = first + len(stats)
            for start in range(first - first % size, end, size):
                source = _Source(host, keys[start : start + size])
                self._remember(record, keys[max(start, first) : min(start + size, end)], source)
            await self._announce(record, keys)
            # This host may have some of these blocks and their continuation, after a gap. A copy
            # does not replace them, so the client must read this host's version.
            own = await self.describe_own(record, wanted, lease_ms)
            own = own[: len(stats)] + _leading(own[len(stats) :])
            for is_absent, group in groupby(enumerate(own), lambda item: bool(item[1].miss)):
                positions = [at for at, _ in group]
                holder, known = (host, stats) if is_absent else (self._own, own)
                yield FoundRun(holder.name, first + positions[0], [known[at] for at in positions])
            first += len(own)
            lacking.clear()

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
                self._remember(record, list(present), _Source(host, ()))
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
        """Describe and lease this host's blocks, whether or not it has their ancestors."""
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
        try:
            with self._peers.read_from(host) as peer:
                request = host_pb2.DescribeRequest(
                    context=peer.context,
                    blocks=self._request(record, keys, [*ancestors, *keys]),
                    created=record.created,
                    lease_ms=lease_ms,
                )
                response = await peer.rpc.call(peer.rpc.host.Describe, request, _DESCRIBE_S)
        except KvorumError:
            return ()
        return response.stats[: len(keys)]

    async def _announce(self, record: NamespaceRecord, keys: Sequence[bytes]) -> None:
        """Give the engine the prompt's order, so that copies do not evict their own prefix."""
        size, digest = (
            blocks_per_segment(record.fingerprint.block_tokens),
            record.fingerprint.digest(),
        )
        event = Lookup(record.id, digest, tuple(keys), (True,) * len(keys), 0, describe=False)
        event.mode = LookupMode.ANNOUNCE
        event.successors = tuple(keys[size::size])
        await self._driver.apply(event)

    def _remember(self, record: NamespaceRecord, keys: Sequence[bytes], source: _Source) -> None:
        for key in keys:
            self._sources[record.id, key] = source
            self._sources.move_to_end((record.id, key))
        while len(self._sources) > SOURCES_MAX:
            self._sources.popitem(last=False)

    # Copies

    async def copy(
        self, record: NamespaceRecord, keys: Sequence[bytes], source: host_pb2.Host | None = None
    ) -> None:
        """Copy the absent blocks in order, from `source` or else from any host that has them.

        Ranks fetch the same blocks at once, and a rank's threads fetch a prompt's windows in any
        order. So a copy includes the start of its segment, and waits for those that overlap it.
        """
        if keys and (known := self._sources.get((record.id, keys[0]))) is not None:
            keys = [*takewhile(keys[0].__ne__, known.segment), *keys]
        if source is not None:
            self._remember(record, keys, _Source(source, ()))
        names = list(dict.fromkeys((record.id, key) for key in keys))
        while running := next(filter(None, map(self._copying.get, names)), None):
            await running.wait()
        done = asyncio.Event()
        self._copying.update(dict.fromkeys(names, done))
        try:
            for start in range(0, len(names), _BATCH):
                await self._copy_batch(record, [key for _, key in names[start : start + _BATCH]])
        finally:
            for name in names:
                del self._copying[name]
            done.set()

    async def _copy_batch(self, record: NamespaceRecord, keys: list[bytes]) -> None:
        stats = await self.describe_own(record, keys, 0)
        absent = {key: None for key, stat in zip(keys, stats, strict=True) if stat.miss}
        excluded = self._peers.unreachable()
        for _ in range(_ATTEMPTS):
            holders = await self._holders(record, list(absent), excluded)
            absent = {key: None for key in absent if key in holders}
            for host, run in groupby(list(absent), holders.__getitem__):
                if not await self._fill(host, record, list(run), absent, keys):
                    return  # there is no room here
            excluded |= {holders[key].name for key in absent}

    async def _holders(
        self, record: NamespaceRecord, keys: Sequence[bytes], excluded: set[str]
    ) -> dict[bytes, host_pb2.Host]:
        """Prefer the lookup's holders: a fetch reads only the version that the lookup found."""
        holders = {}
        for key in keys:
            source = self._sources.get((record.id, key))
            if source is not None and source.host.name not in excluded:
                holders[key] = source.host
        unknown = [key for key in keys if key not in holders]
        for host, some in await self._locate_each(record, unknown, excluded):
            holders |= dict.fromkeys(some, host)
        return holders

    async def _fill(
        self,
        host: host_pb2.Host,
        record: NamespaceRecord,
        keys: Sequence[bytes],
        absent: dict[bytes, None],
        prompt: Sequence[bytes],
    ) -> bool:
        """Copy blocks and remove them from `absent`; return False if this host rejected one."""
        progress, blocks = CopyProgress(), self._request(record, keys, prompt)

        def is_outdated() -> bool:
            return self._changes.last_change(record.id, prompt) > blocks.after_change

        def on_block(position: int, size_bytes: int) -> None:
            absent.pop(keys[position], None)
            self._counters["received_bytes"] += size_bytes
            progress.size_bytes += size_bytes

        try:
            with contextlib.suppress(KvorumError), self._peers.read_from(host, progress) as peer:
                request = edge_pb2.FillRequest(context=peer.context, blocks=blocks)
                fill = peer.filler.fill(request, on_block)
                progress.is_accepted = await self._unless_outdated(fill, is_outdated)
        finally:  # the client's deadline cancels it
            has_failed = not progress.is_accepted or not absent.keys().isdisjoint(keys)
            self._counters.update(copies=1, failed_copies=int(has_failed))
            self._recent.record(time.monotonic(), has_failed=has_failed)
        return progress.is_accepted


def _leading(stats: Sequence[cache_pb2.BlockStat]) -> list[cache_pb2.BlockStat]:
    return list(takewhile(lambda stat: not stat.miss, stats))
