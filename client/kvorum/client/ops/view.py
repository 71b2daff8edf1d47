"""Showing: views of the blocks of a hit, in whichever nodes' shared memory they lie."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial

import numpy as np

from kvorum.client.buffers.tensors import STORAGE_DTYPE, Array
from kvorum.client.cluster.metadata import View
from kvorum.client.ops.async_driver import Operations
from kvorum.client.ops.calls import ViewCall
from kvorum.client.results import Fetched, KvView, Loan, LocatedBlock
from kvorum.client.transport.bulk import exchange
from kvorum.client.transport.bulk.get import Look, Viewed, look
from kvorum.client.transport.bulk.stream import Patience
from kvorum.core.errors import KvorumError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.layout import BlockLayout
from kvorum.placement import Member
from kvorum.v1.bulk.frame_sizes import repeated


def show(operations: Operations, call: ViewCall) -> KvView | None:
    """Return a view of all blocks of a hit; None if some of them have to be fetched.

    It blocks; a client on an event loop calls it in a transfer thread.
    """
    view, blocks = operations.view, call.hit.blocks
    if view is None or not blocks:
        return None
    shown = _shown(operations, view, call)
    if shown is not None:
        return shown
    asked = _holders(operations, view, blocks)
    by_position: dict[int, Array] = {}
    octets: list[Array] = []
    loans: list[Loan] = []
    for member, positions in asked:
        wanted = _wanted(view, operations.part, call, positions)
        viewed = _look(operations, view, member, wanted, call.end, loans)
        if viewed is None or not viewed.whole:
            for loan in loans:
                loan.end()
            return None
        octets = viewed.octets
        if len(asked) > 1:
            by_position.update(zip(positions, octets, strict=True))
    if not asked:
        return None
    if by_position:
        octets = [by_position[at] for at in range(len(blocks))]
    operations.stats.count_view()
    return KvView(call.hit.tokens, None, _shaped(octets, view.fingerprint, call.layers), loans)


def _shown(operations: Operations, view: View, call: ViewCall) -> KvView | None:
    """Return a view of blocks where the lookup found them; None if a node has to be asked.

    The lookup's lease keeps them, if at least half of the time that is wanted is left of it. It
    keeps them from eviction, not from being deleted: then the view ends.
    """
    hit, located = call.hit, call.hit.located
    if located is None or hit.lease_until is None or call.layers is not None:
        return None
    now = time.monotonic()
    if hit.lease_until - now < call.lease_s / 2:
        return None
    holder = _holder(operations, view, hit.blocks[0].nodes)
    if holder is None or not operations.plane.shares(holder, located.shared):
        return None
    octets = located.show(_sizes(view, call.layers), verify=call.verify)
    if octets is None:
        return None
    operations.stats.count_view()
    until = min(hit.lease_until, now + call.lease_s)
    loan = Loan(located.shared, located.leases, until, _nothing)
    return KvView(hit.tokens, None, _shaped(octets, view.fingerprint, call.layers), [loan])


def _nothing() -> None:
    """End a view that no node knows of."""


def _holders(
    operations: Operations, view: View, blocks: Sequence[LocatedBlock]
) -> list[tuple[Member, Sequence[int]]]:
    """Return which nodes to ask, and for which blocks; none if one is not to be asked."""
    nodes = blocks[0].nodes
    for block in blocks:
        if block.nodes is not nodes:
            break
    else:  # one node's answer, as mostly
        holder = _holder(operations, view, nodes)
        return [] if holder is None else [(holder, range(len(blocks)))]
    by_nodes: dict[tuple[str, ...], list[int]] = {}
    for position, block in enumerate(blocks):
        by_nodes.setdefault(block.nodes, []).append(position)
    by_member: dict[Member, list[int]] = {}
    for nodes, positions in by_nodes.items():
        holder = _holder(operations, view, nodes)
        if holder is None:
            return []
        by_member.setdefault(holder, []).extend(positions)
    return [(member, sorted(positions)) for member, positions in by_member.items()]


def _holder(operations: Operations, view: View, nodes: tuple[str, ...]) -> Member | None:
    """Return the nearest of some nodes, unless something speaks against it."""
    member = view.holder(nodes)
    if member is None or not operations.health.of(member.name).breaker.healthy:
        return None
    return member


def _look(  # all of it is passed on
    operations: Operations,
    view: View,
    member: Member,
    wanted: Look,
    end: float,
    loans: list[Loan],
) -> Viewed | None:
    """Ask one node for views; what it lends is appended to `loans`."""
    plane = operations.plane
    pool = plane.pool(member)
    channel = None if pool is None else pool.acquire(end, plane.stall_s)
    if pool is None or channel is None:
        return None
    try:
        patience = Patience(end, plane.stall_s)
        handle = channel.handle(view.namespace, view.fingerprint_digest, patience)
        viewed = look(channel, handle, wanted, patience)
    except KvorumError as error:
        exchange.is_answer(plane, member, channel, error)
        return None  # the fetch that follows meets the same trouble, and says so
    except BaseException:
        channel.close()  # the answer was not read to its end
        raise
    finally:
        pool.give_back(channel)
    if viewed is not None:
        if viewed.spoiled:
            operations.stats.count_corrupt(len(viewed.spoiled), len(viewed.spoiled))
        give_back = partial(pool.release, channel, viewed.leases)
        loans.append(Loan(viewed.shared, viewed.leases, viewed.until, give_back))
    return viewed


def _wanted(view: View, part: int, call: ViewCall, positions: Sequence[int]) -> Look:
    sizes, (begin, end) = _sizes(view, call.layers), call.layers or (0, 0)
    blocks, lease_ms = call.hit.blocks, round(call.lease_s * 1000)
    if len(positions) != len(blocks):
        blocks = tuple([blocks[at] for at in positions])
    return Look(positions, blocks, part, (begin, end), sizes, lease_ms, call.verify)


def _sizes(view: View, layers: tuple[int, int] | None) -> tuple[int, ...] | None:
    """Return the bytes of each frame that a range of layers has; None if only the answer knows."""
    if view.fingerprint.layout == "opaque":
        return None
    layout, (begin, end) = BlockLayout.of(view.fingerprint), layers or (0, 0)
    return repeated(layout.frame_bytes, (end - begin) or layout.layers)


def _shaped(
    octets: list[Array], fingerprint: Fingerprint, layers: tuple[int, int] | None
) -> list[Array]:
    """Return the bytes of blocks as arrays, read-only."""
    if fingerprint.layout == "opaque":
        return octets
    layout = BlockLayout.of(fingerprint)
    begin, end = layers or (0, layout.layers)
    dtype, shape = STORAGE_DTYPE[fingerprint.kv_dtype], (end - begin, *layout.shape[1:])
    return [block.view(dtype).reshape(shape) for block in octets]


def copied(fetched: Fetched, call: ViewCall, fingerprint: Fingerprint) -> KvView:
    """Return blocks that were fetched into the client's own memory as a view of them."""
    octets = [np.frombuffer(block, dtype=np.uint8) for block in fetched.blocks]
    arrays = _shaped(octets, fingerprint, call.layers)
    for array in arrays:
        array.flags.writeable = False
    return KvView(fetched.tokens, fetched.reason, arrays)
