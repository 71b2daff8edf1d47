"""Counts the result of each lookup and fetch once, and sends the sums to the nodes.

The cluster's supplied tokens, hit ratio and restored bytes come from these; see
`kvorum.core.status.tally`. Callers only add to counters. A tally is sent at most once, because a
repeated one would count twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import asdict
from functools import partial
from typing import Final, NoReturn

from kvorum.client.ops.calls import FetchCall, LookupCall
from kvorum.client.transport.bulk.exchange import run_on_connection
from kvorum.client.transport.bulk.sessions import Transports
from kvorum.client.transport.rpc import namespace_ref
from kvorum.client.transport.wakeup import Wakeup
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import FetchOutcome, Hit
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.layout import BlockLayout
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.core.status.supply import Source
from kvorum.core.status.tally import Tally
from kvorum.placement.topology import Member
from kvorum.v1 import bulk_pb2
from kvorum.v1.context import request_context
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.pool import ConnectionPool
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.frames.header import QUIET, SUPPLY, Opcode
from kvorum.wire.frames.tallies import pack_tally

_LOG: Final = logging.getLogger(__name__)

DELAY_S: Final = 0.2
"""How long results are collected before they are sent."""
HOME_DELAY_S: Final = 1.0
"""The same with a host node, which reports them to the members only every two seconds."""
_TALLIES_PER_S_MAX: Final = 50
"""Lengthens that delay for a client that uses many nodes."""
_SEND_S: Final = 10.0
_FLUSH_S: Final = 2.0
"""How long a slow node can delay `flush`."""
_ANY_NODE: Final = ""


class TallySender:
    """The unsent results of one client. The `record` methods are thread-safe and do no I/O.

    `_lock` guards `_tallies`.
    """

    def __init__(
        self,
        transports: Transports,
        fingerprint: Fingerprint,
        meta: Callable[[], ClusterMetadata | None],
    ) -> None:
        self._rpc, self._bulk = transports
        self._meta = meta
        self._frame_bytes = self._layers = 0
        if fingerprint.layout != "opaque":
            layout = BlockLayout.of(fingerprint)
            self._frame_bytes, self._layers = layout.frame_bytes, layout.layers
        self._lock = threading.Lock()
        self._tallies = defaultdict[str, Tally](Tally)
        self._wakeup = Wakeup()
        self._sending: set[asyncio.Task[None]] = set()

    def record_lookup(self, call: LookupCall, hit: Hit) -> None:
        """Count each block of a prompt, as a hit or a miss of one cache node."""
        meta, blocks, plan = self._meta(), hit.blocks, call.plan
        if meta is None or not call.blocks:
            return
        if meta.home is not None:
            self._record_at_home(meta, call, hit)
            return
        if not blocks:
            runs = []
        elif plan is None:  # one response had all blocks
            runs = [(blocks[0], len(blocks))]
        elif plan.merge.runs:
            runs = [(blocks[begin], end - begin) for _, begin, end, _ in plan.merge.runs]
        else:  # independent blocks
            runs = [(block, 1) for block in blocks]
        with self._lock:
            for block, count in runs:
                node = block.nodes[0]
                if node in meta.edges:
                    node = meta.replicas_of(block.slot)[0].name
                    self._tallies[node].edge_blocks += count
                self._tallies[node].hit_blocks += count
            if len(blocks) < call.blocks:
                self._add_misses(call, hit)
        self._wakeup.notify()

    def _record_at_home(self, meta: ClusterMetadata, call: LookupCall, hit: Hit) -> None:
        with self._lock:
            tally = self._tallies[meta.data_nodes[0].name]
            tally.hit_blocks += len(hit.blocks)
            tally.edge_blocks += sum([meta.is_remote(block.nodes) for block in hit.blocks])
            if missed := call.blocks - len(hit.blocks):
                tally.add_misses(hit.reason or MissReason.NEVER_STORED, missed)
        self._wakeup.notify()

    def _add_misses(self, call: LookupCall, hit: Hit) -> None:
        reason, left = hit.reason or MissReason.NEVER_STORED, call.blocks - len(hit.blocks)
        for node, reasons in () if call.plan is None else call.plan.merge.misses(reason):
            left -= len(reasons)
            for number in set(reasons):
                self._tallies[node].add_misses(number, reasons.count(number))
        if left:  # no node was queried for these, as when Bloom filters rule a prompt out
            self._tallies[_ANY_NODE].add_misses(reason, left)

    def record_fetch(self, call: FetchCall, outcome: FetchOutcome) -> None:
        """Count the decoded bytes that a fetch delivered, each for the node that sent it."""
        if not outcome.blocks:
            return
        begin, end = call.layers or (0, self._layers)
        part_bytes = self._frame_bytes * (end - begin)  # 0 for opaque blocks
        if outcome.is_located:
            size = sum(outcome.bytes_by_zone.values())
            self.record_read(outcome.sender(0), size, outcome.blocks)
        elif part_bytes and not outcome.nodes:
            self.record_read(outcome.sender(0), part_bytes * outcome.blocks)
        else:
            sizes = defaultdict[str, int](int)
            blocks, senders, default = call.hit.blocks, outcome.nodes, outcome.sender(0)
            for at in outcome.received if call.independent else range(outcome.blocks):
                block = blocks[at]
                node = senders.get(at, default) or block.nodes[0]
                sizes[node] += part_bytes or block.size_bytes // block.parts
            for node, size in sizes.items():
                self.record_read(node, size)

    def record_read(self, node: str, size_bytes: int, located_blocks: int = 0) -> None:
        """Count delivered bytes; with `located_blocks`, the node got no request for them."""
        with self._lock:
            tally = self._tallies[node]
            tally.restored_bytes += size_bytes
            if located_blocks:
                tally.located_blocks += located_blocks
                tally.located_bytes += size_bytes
        self._wakeup.notify()

    def record_supply(self, tokens: Mapping[Source, int], prompt_tokens: int | None) -> None:
        """Count the tokens that an engine has loaded for a prompt, once for all its ranks.

        `prompt_tokens` is None if the engine loads without showing for which request.
        """
        if (meta := self._meta()) is None:
            return
        counts = [(source.counter, count) for source, count in tokens.items()]
        if prompt_tokens is None:
            counts.append(("prefetched_tokens", sum(tokens.values())))
        else:
            counts.append(("prompt_tokens", prompt_tokens))
        with self._lock:
            self._tallies[meta.home.name if meta.home else _ANY_NODE].add_supply(counts)
        self._wakeup.notify()

    async def run(self) -> NoReturn:
        """Send tallies until cancelled, after which `close` must follow. Sleeps without any."""
        while True:
            await self._wakeup.wait(lambda: self._tallies)
            meta = self._meta()
            delay_s = DELAY_S if meta is None or meta.home is None else HOME_DELAY_S
            await asyncio.sleep(delay_s)
            await asyncio.sleep(max(len(self._tallies) / _TALLIES_PER_S_MAX - delay_s, 0))
            await self.flush(quiet=True)

    async def flush(self, *, quiet: bool = False) -> None:
        """Send everything recorded so far, and wait for the tallies in flight; never raises.

        A `quiet` frame is not confirmed, so it keeps no connection from the caller's next request.
        """
        with self._lock:
            tallies, self._tallies = self._tallies, defaultdict(Tally)
        meta = self._meta()
        if meta is not None and not meta.is_relayed:  # the members count what they relay
            for node, tally in tallies.items():
                send = self._send(meta, node, tally, quiet=quiet)
                # Not in a task group: cancelling `run` must not lose them.
                task = asyncio.create_task(send, name="kvorum-tally")
                self._sending.add(task)
                task.add_done_callback(self._sending.discard)
        if self._sending:
            await asyncio.wait(self._sending, timeout=_FLUSH_S)

    async def close(self) -> None:
        """Send the last tallies, and abandon those that are not confirmed in time."""
        try:
            await self.flush()
        finally:
            for task in self._sending:
                task.cancel()
            await asyncio.gather(*self._sending, return_exceptions=True)

    def _receiver(self, meta: ClusterMetadata, node: str) -> Member | None:
        """Return the node, or if it is failing or gone, another that keeps the total right."""
        candidates = [meta.edges[node]] if node in meta.edges else []
        if meta.map.has_member(node):
            member = meta.map.member(node)
            candidates += (member, *meta.map.shard_members(member.shard))
        candidates += meta.replicas_of(random.randrange(limits.SLOTS))  # noqa: S311  # spreads load
        candidates += meta.map.members
        health = self._rpc.health
        usable = (one for one in candidates if health.allows(one.name))
        first = next(usable, None)
        if first is None or not health.is_suspect(first.name):
            return first
        return next((one for one in usable if not health.is_suspect(one.name)), first)

    async def _send(self, meta: ClusterMetadata, node: str, tally: Tally, *, quiet: bool) -> None:
        member = self._receiver(meta, node)
        if member is None:
            return
        deadline = time.monotonic() + _SEND_S
        if pool := self._bulk.pool(member) or self._bulk.strong_pool(member):
            send = partial(self._send_frame, meta, member, pool, tally, deadline, quiet=quiet)
            with contextlib.suppress(KvorumError):  # the node has not counted it
                if await self._bulk.executor.run_lookup(member.name, send):
                    return
        fields = asdict(tally)
        fields |= fields.pop("supply")
        request = bulk_pb2.TallyRequest(
            context=request_context(meta.map_digest),
            namespace=namespace_ref(meta.namespace, meta.fingerprint_digest),
            **fields,
        )
        try:
            method, left_s = self._rpc.link(member).filters.Tally, deadline - time.monotonic()
            await self._rpc.unary_untracked(member.name, method, request, left_s)
        except KvorumError as error:
            _LOG.debug("tally failed: node=%s: %s", member.name, error)

    def _send_frame(
        self,
        meta: ClusterMetadata,
        member: Member,
        pool: ConnectionPool,
        tally: Tally,
        deadline: float,
        *,
        quiet: bool,
    ) -> bool:
        """Send a tally on the bulk plane; False to fall back to gRPC."""
        timeouts = Timeouts(deadline, _SEND_S)

        def send(conn: Connection) -> bool:
            handle = conn.handle(meta.namespace, meta.fingerprint_digest, timeouts)
            body, count = pack_tally(tally), len(tally.missed_blocks)
            flags = (QUIET if quiet else 0) | (SUPPLY if tally.supply else 0)
            number = conn.send(
                Opcode.TALLY, body, timeouts, handle=handle, count=count, flags=flags
            )
            if quiet:
                return True
            try:
                conn.receive(number, Opcode.TALLY, timeouts)
            except KvorumError as error:
                if error is conn.node_error:
                    raise
                conn.close()
                _LOG.debug("tally unconfirmed: node=%s: %s", member.name, error)
            return True

        conn = pool.acquire(deadline, self._bulk.stall_s)
        return conn is not None and bool(run_on_connection(self._bulk, member, conn, send))
