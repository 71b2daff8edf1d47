"""Lets an engine read a hit's opaque blocks where a local node has them, with its own copy engine.

The locations come from the lookup if it has returned them. Otherwise a VIEW gets them, for which
the node first reads cold blocks from its drives, or copies remote ones from other hosts.

A block counts only if the reader's checksum is the writer's, and its lease has outlasted the read.
Whatever fails here is left to a fetch, which reports corrupt blocks and tries other replicas.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from kvorum.client.api.sync import Client
from kvorum.client.buffers.shm import PartLocations
from kvorum.client.config.settings import Transport
from kvorum.client.lowlevel import access
from kvorum.client.ops.remote_hits import COPY_LEASE_S, copy_window
from kvorum.client.transport.bulk import exchange
from kvorum.client.transport.bulk.get import ARENA_SHARES, VIEW_MS, get_items, request_view
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import FetchOutcome, Hit, LocatedBlock
from kvorum.core.errors import KvorumError
from kvorum.placement.topology import Member
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.shared_memory import SharedMemory
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.frames.reads import GetItem, Parts
from kvorum.wire.frames.session import ViewLease
from kvorum.wire.frames.shm_locations import Locations

Offsets: TypeAlias = npt.NDArray[np.int64]
Checksums: TypeAlias = npt.NDArray[np.uint32]
ArenaReader: TypeAlias = Callable[[SharedMemory, Offsets, Checksums], Checksums | None]
"""Copies the blocks at some offsets of an arena, whose writers have computed the given CRC-32Cs.

It returns those of its copies, or None if it cannot read them in place.
"""

_STALLS: Final = 2.0
"""A node may have to read a drive before it responds, as for a fetch in a transfer thread."""


class _LocalNode(NamedTuple):
    meta: ClusterMetadata
    member: Member
    shared: SharedMemory


class InPlaceReads:
    """The in-place reads of blocks of `block_bytes`, in the caller's thread. Thread-safe.

    A VIEW takes at most `view_blocks` blocks, because the node limits the bytes of all views.
    `may_read` says whether the readers can read any of an arena.
    """

    def __init__(
        self,
        client: Client,
        block_bytes: int,
        view_blocks: int,
        may_read: Callable[[SharedMemory], bool],
    ) -> None:
        self._client = client
        self._driver = client.core.operations
        self._block_bytes = block_bytes
        self._view_blocks = view_blocks
        self._may_read = may_read

    def read(self, hit: Hit, reader: ArenaReader, deadline: float) -> int:
        """Read some leading blocks of a hit, and return how many are intact."""
        started_s = time.perf_counter()
        if (node := self._local_holder(hit.blocks[0])) is None:
            return 0
        places = self._located(hit, node)
        is_located, count = places is not None, 0
        with contextlib.suppress(KvorumError), contextlib.ExitStack() as held:
            if places is None:
                blocks = self._next_view(hit, node)
                held.enter_context(self._at_home(node.meta, blocks, deadline))
                places = held.enter_context(self._viewed(node, blocks, deadline))
            if places is not None:
                count = self._read_places(node, places, reader)
        if count:
            self._record(hit, node.member, count, started_s, is_located=is_located)
        return count

    def _local_holder(self, block: LocatedBlock) -> _LocalNode | None:
        driver, meta = self._driver, self._driver.meta
        member = None if meta is None else driver.planner.healthy_holder(meta, block.nodes)
        shared = None if member is None else driver.bulk.memory_of(member.name)
        if meta is None or member is None or shared is None:
            return None
        is_usable = self._may_read(shared) and driver.bulk.shares(member, shared)
        return _LocalNode(meta, member, shared) if is_usable else None

    def _located(self, hit: Hit, node: _LocalNode) -> Locations | None:
        """Return the lookup's locations of the leading blocks, if they still apply."""
        if not isinstance(hit.located, PartLocations) or hit.located.node != node.member.name:
            return None
        in_memory = hit.located.of_blocks(0, hit.located.count_in_memory())
        located = in_memory.of_part(node.shared, self._driver.part)
        return None if located is None else located.raw_places((self._block_bytes,))

    def _next_view(self, hit: Hit, node: _LocalNode) -> list[LocatedBlock]:
        """Return the leading blocks that a node serves, and that are all remote or all not."""
        meta, member, shared = node
        is_remote = meta.is_remote(hit.blocks[0].nodes)

        def is_alike(block: LocatedBlock) -> bool:
            return meta.holder(block.nodes) == member and meta.is_remote(block.nodes) == is_remote

        count = min(self._view_blocks, shared.capacity // ARENA_SHARES // self._block_bytes)
        blocks = list(itertools.takewhile(is_alike, hit.blocks[: max(count, 1)]))
        return blocks[: copy_window(blocks)] if is_remote else blocks

    @contextlib.contextmanager
    def _at_home(
        self, meta: ClusterMetadata, blocks: Sequence[LocatedBlock], deadline: float
    ) -> Iterator[None]:
        """Have the home copy remote blocks, and lease them until the exit."""
        leased = []
        if meta.is_remote(blocks[0].nodes):
            copying = self._driver.remote_hits.copy(meta, blocks, COPY_LEASE_S, deadline)
            misses = self._client.run(copying)
            leased = [block.key for block, miss in zip(blocks, misses, strict=False) if not miss]
        try:
            yield
        finally:
            if leased:
                access.release_at_home(self._client, leased)

    @contextlib.contextmanager
    def _viewed(
        self, node: _LocalNode, blocks: Sequence[LocatedBlock], deadline: float
    ) -> Iterator[Locations | None]:
        """Yield the locations of the leading blocks that the node has, and then release them."""
        bulk, (meta, member, shared) = self._driver.bulk, node
        pool = bulk.pool(member)
        conn = None if pool is None else pool.acquire(deadline, bulk.stall_s)
        if pool is None or conn is None:
            yield None
            return
        timeouts = Timeouts(deadline, _STALLS * bulk.stall_s)
        leases: list[ViewLease] = []

        def locate(conn: Connection) -> Locations | None:
            if conn.shared is not shared:
                return None
            handle = conn.handle(meta.namespace, meta.fingerprint_digest, timeouts)
            items = get_items(blocks, self._driver.part, (0, 0))
            frames = request_view(conn, shared, handle, items, VIEW_MS, timeouts)
            return _leading_places(frames, items, self._block_bytes, leases)

        try:
            yield exchange.run_on_connection(bulk, member, conn, locate)
        finally:
            pool.release_leases(conn, leases)

    def _read_places(self, node: _LocalNode, places: Locations, reader: ArenaReader) -> int:
        """Return how many leading blocks have arrived intact."""
        expected = np.frombuffer(places.checksums, "<u4")
        found = reader(node.shared, np.array(places.offsets, np.int64), expected)
        # A dead node's lease board is frozen, so it proves nothing.
        if found is None or not self._driver.bulk.shares(node.member, node.shared):
            return 0
        leases = zip(places.slots, places.generations, strict=True)
        is_intact = (found == expected) & [node.shared.valid([lease]) for lease in leases]
        return len(found) if is_intact.all() else int(is_intact.argmin())

    def _record(
        self, hit: Hit, member: Member, count: int, started_s: float, *, is_located: bool
    ) -> None:
        """Count the blocks as a fetch does."""
        driver, size = self._driver, count * self._block_bytes
        by_transport = {Transport.SHM.value: size}
        outcome = FetchOutcome(count, None, {member.zone: size}, bytes_by_transport=by_transport)
        driver.stats.count_fetch(count, outcome)
        driver.tallies.record_read(member.name, size, count if is_located else 0)
        driver.record_usage(hit, count, None)
        if driver.metrics is not None:
            tokens = hit.tokens // len(hit.blocks) * count
            driver.metrics.record_call("fetch", started_s, tokens, ok=True)


def _leading_places(
    frames: Iterable[Parts], items: Sequence[GetItem], block_bytes: int, leases: list[ViewLease]
) -> Locations | None:
    """Return the locations of a VIEW's leading raw blocks, and add all its leases to `leases`."""
    found: dict[int, tuple[int, int, int, bytes]] = {}
    for frame in frames:
        if not frame.generation:  # it has only misses
            continue
        leases.append(ViewLease(frame.slot, frame.generation))
        for index, part in enumerate(frame.parts, frame.first):
            is_raw = not (part.miss or part.codec) and part.frame_sizes == (block_bytes,)
            if is_raw and items[index].group in (0, part.group):
                found[index] = frame.slot, frame.generation, part.offset, part.frame_crc32c
    leading = [found[at] for at in itertools.takewhile(found.__contains__, itertools.count())]
    if not leading:
        return None
    slots, generations, offsets, checksums = zip(*leading, strict=True)
    return Locations(0, 1, block_bytes, slots, generations, offsets, b"".join(checksums))
