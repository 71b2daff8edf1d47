"""Hits: what a lookup found, as its caller gets it. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from kvorum.client.bulk.asking import Told
from kvorum.client.bulk.located import Located
from kvorum.client.prefix import Found, PrefixMerge, Seen
from kvorum.client.results import Hit, LocatedBlock, NodeLease, found_hit
from kvorum.client.view import View
from kvorum.core.keys import Chain, slot_of
from kvorum.core.miss_reason import MissReason
from kvorum.placement import Member

_NEW: Final = tuple.__new__  # a block each, and most of what a lookup of many costs


def make_hit(
    view: View,
    chain: Chain,
    merge: PrefixMerge,
    leases: Sequence[tuple[float, NodeLease]],
    transports: tuple[str, ...],
    located: Located | None = None,
) -> Hit:
    """Return the hit that the answers add up to.

    Args:
        view: what is known of the cluster.
        chain: keys of the prompt.
        merge: the answers.
        leases: the nodes' promises, each with the time at which it was asked for.
        transports: how the answers came.
        located: where all blocks lie, if a single node answered.
    """
    usable = _usable(view, merge.found)
    reason = merge.reason() if usable == len(merge.found) else MissReason.FINGERPRINT
    slots = chain.slots()
    keys = chain.keys
    blocks = tuple(
        [
            _NEW(LocatedBlock, (index, keys[index], slots[index], group, size_bytes, parts, nodes))
            for index, ((_, group, size_bytes, parts, _), nodes) in enumerate(merge.found[:usable])
        ]
    )
    holders = {node for nodes in {block.nodes for block in blocks} for node in nodes}
    kept = [(asked, lease) for asked, lease in leases if lease.node in holders]
    return Hit(
        len(blocks) * chain.block_tokens,
        blocks,
        reason,
        min([asked + lease.duration_ms / 1000 for asked, lease in kept], default=None),
        view.namespace,
        view.fingerprint_digest,
        tuple([lease for _, lease in kept]),
        transports,
        located=located if located is not None and len(located) == len(blocks) else None,
    )


def whole_hit(view: View, chain: Chain, member: Member, told: Told, asked: float) -> Hit | None:
    """Return the hit of a prompt of one segment whose blocks one node all has; None if it has not.

    Args:
        view: what is known of the cluster.
        chain: keys of the prompt.
        member: the node.
        told: what it told.
        asked: when it was asked, in seconds of the monotonic clock.
    """
    sizes, parts, shard = view.block_sizes, view.fingerprint.parts, member.shard
    nodes, keys = (member.name,), chain.keys
    slot, index, blocks = slot_of(keys[0]), 0, []
    found, incarnation, transport, shared = told
    _, lease_ms, expires, states, places = found
    for miss, at, count, size_bytes, group in states:
        if miss or at != shard or count != parts or not group or size_bytes not in sizes:
            return None
        values = (index, keys[index], slot, group, size_bytes, count, nodes)
        blocks.append(_NEW(LocatedBlock, values))
        index += 1  # a lookup of one block is worth not making an iterator for
    leases: tuple[NodeLease, ...] = ()
    until = None
    if lease_ms:
        leases = (NodeLease(member.name, expires, lease_ms, incarnation),)
        until = asked + lease_ms / 1000
    return found_hit(
        index * chain.block_tokens,
        tuple(blocks),
        until,
        view.namespace,
        view.fingerprint_digest,
        leases,
        (transport,),
        Located(shared, places, index) if places and shared is not None else None,
    )


def _usable(view: View, found: Collection[Found]) -> int:
    """Return how many blocks from the first have the parts and sizes that the fingerprint says."""
    sizes, parts = view.block_sizes, view.fingerprint.parts
    for index, (seen, _) in enumerate(found):
        if not fits(seen, sizes, parts):
            return index
    return len(found)


def fits(seen: Seen, sizes: range, parts: int) -> bool:
    """Return whether a block that is present has the bytes and parts that it must have."""
    return seen.size_bytes in sizes and seen.parts == parts and bool(seen.group)
