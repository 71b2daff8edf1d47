"""Builds zero-copy views of a hit's blocks from the shared memory of local nodes."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial

import numpy as np

from kvorum.client.buffers.destinations import frame_sizes_of, part_layout
from kvorum.client.buffers.shm import ShmLocations
from kvorum.client.buffers.tensors import STORAGE_DTYPE, Array
from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.ops.calls import ViewCall
from kvorum.client.transport.bulk import exchange
from kvorum.client.transport.bulk.get import ViewRequest, ViewResponse, view_blocks
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import Fetched, KvView, LocatedBlock, SharedLeases
from kvorum.core.errors import KvorumError
from kvorum.core.fingerprint import Fingerprint
from kvorum.placement.topology import Member
from kvorum.wire.connections.stream import Timeouts


def view_shared(driver: AsyncDriver, call: ViewCall) -> KvView | None:
    """Return a view of all blocks of a hit; None if any must be fetched. Blocks on I/O."""
    meta, blocks = driver.meta, call.hit.blocks
    if meta is None or not blocks:
        return None
    shared_view = _view_from_lookup(driver, meta, call)
    if shared_view is not None:
        return shared_view
    holders = _holders(driver, meta, blocks)
    by_position: dict[int, Array] = {}
    arrays: list[Array] = []
    leases: list[SharedLeases] = []
    for member, positions in holders:
        request = _view_request(meta, driver.part, call, positions)
        is_hung = driver.hangs.checker(member, meta.readers_of(blocks[positions[0]].slot))
        timeouts = Timeouts(call.deadline, driver.bulk.stall_s, is_hung)
        response = _request_view(driver, meta, member, request, timeouts, leases)
        if response is None or not response.whole:
            for lease in leases:
                lease.release()
            return None
        arrays = response.arrays
        if len(holders) > 1:
            by_position.update(zip(positions, arrays, strict=True))
    if not holders:
        return None
    if by_position:
        arrays = [by_position[at] for at in range(len(blocks))]
    driver.stats.count_view()
    driver.record_usage(call.hit, len(blocks), call.layers)
    for member, positions in holders:
        driver.tallies.record_read(member.name, sum([arrays[at].nbytes for at in positions]))
    return KvView(call.hit.tokens, None, _as_tensors(arrays, meta.fingerprint, call.layers), leases)


def _view_from_lookup(driver: AsyncDriver, meta: ClusterMetadata, call: ViewCall) -> KvView | None:
    """Return a view under the lookup's own lease; None if a request is needed.

    At least half of the requested lease time must remain. That lease prevents eviction, but not
    deletion, which invalidates the view.
    """
    hit, located = call.hit, call.hit.located
    if not isinstance(located, ShmLocations) or hit.lease_until is None or call.layers is not None:
        return None
    now = time.monotonic()
    if hit.lease_until - now < call.lease_s / 2:
        return None
    holder = driver.planner.healthy_holder(meta, hit.blocks[0].nodes)
    if holder is None or not driver.bulk.shares(holder, located.shared):
        return None
    arrays = located.view_blocks(frame_sizes_of(meta.fingerprint, call.layers), verify=call.verify)
    if arrays is None:
        return None
    driver.stats.count_view()
    driver.record_usage(hit, len(hit.blocks), None)
    driver.tallies.record_read(holder.name, len(arrays) * arrays[0].nbytes, len(arrays))
    until = min(hit.lease_until, now + call.lease_s)
    lease = SharedLeases(located.shared, located.leases, until, _noop)
    return KvView(hit.tokens, None, _as_tensors(arrays, meta.fingerprint, call.layers), [lease])


def _noop() -> None:
    """Release nothing: the lookup's lease expires by itself."""


def _holders(
    driver: AsyncDriver, meta: ClusterMetadata, blocks: Sequence[LocatedBlock]
) -> list[tuple[Member, Sequence[int]]]:
    """Group positions by node; empty if any block has no healthy holder."""
    nodes = blocks[0].nodes
    for block in blocks:
        if block.nodes is not nodes:
            break
    else:  # common case: all blocks came from one response
        holder = driver.planner.healthy_holder(meta, nodes)
        return [] if holder is None else [(holder, range(len(blocks)))]
    by_nodes: dict[tuple[str, ...], list[int]] = {}
    for position, block in enumerate(blocks):
        by_nodes.setdefault(block.nodes, []).append(position)
    by_member: dict[Member, list[int]] = {}
    for nodes, positions in by_nodes.items():
        holder = driver.planner.healthy_holder(meta, nodes)
        if holder is None:
            return []
        by_member.setdefault(holder, []).extend(positions)
    return [(member, sorted(positions)) for member, positions in by_member.items()]


def _request_view(
    driver: AsyncDriver,
    meta: ClusterMetadata,
    member: Member,
    request: ViewRequest,
    timeouts: Timeouts,
    leases: list[SharedLeases],
) -> ViewResponse | None:
    """Request a view from one node and append its leases to `leases`."""
    bulk = driver.bulk
    pool = bulk.pool(member)
    deadline = bulk.connect_deadline(timeouts.deadline) if timeouts.is_hung else timeouts.deadline
    conn = None if pool is None else pool.acquire(deadline, bulk.stall_s)
    if pool is None or conn is None:
        return None
    try:
        handle = conn.handle(meta.namespace, meta.fingerprint_digest, timeouts)
        response = view_blocks(conn, handle, request, timeouts)
    except KvorumError as error:
        exchange.is_node_error(bulk, member, conn, error)
        return None  # the fallback fetch reports the error
    except BaseException:
        conn.close()  # part of the response may be unread
        raise
    finally:
        pool.release(conn)
    if response is not None:
        if response.corrupt_items:
            driver.stats.count_corrupt(len(response.corrupt_items), len(response.corrupt_items))
        release = partial(pool.release_leases, conn, response.leases)
        leases.append(SharedLeases(response.shared, response.leases, response.until, release))
    return response


def _view_request(
    meta: ClusterMetadata, part: int, call: ViewCall, positions: Sequence[int]
) -> ViewRequest:
    sizes, (begin, end) = frame_sizes_of(meta.fingerprint, call.layers), call.layers or (0, 0)
    blocks, lease_ms = call.hit.blocks, round(call.lease_s * 1000)
    if len(positions) != len(blocks):
        blocks = tuple([blocks[at] for at in positions])
    return ViewRequest(positions, blocks, part, (begin, end), sizes, lease_ms, call.verify)


def _as_tensors(
    arrays: list[Array], fingerprint: Fingerprint, layers: tuple[int, int] | None
) -> list[Array]:
    """Reinterpret each block's bytes in the fingerprint's shape and element type."""
    if fingerprint.layout == "opaque":
        return arrays
    dtype, shape = STORAGE_DTYPE[fingerprint.kv_dtype], part_layout(fingerprint, layers).shape
    return [block.view(dtype).reshape(shape) for block in arrays]


def view_of_copy(fetched: Fetched, call: ViewCall, fingerprint: Fingerprint) -> KvView:
    """Wrap fetched blocks in a read-only view."""
    raw = [np.frombuffer(block, dtype=np.uint8) for block in fetched.blocks]
    arrays = _as_tensors(raw, fingerprint, call.layers)
    for array in arrays:
        array.flags.writeable = False
    return KvView(fetched.tokens, fetched.reason, arrays)
