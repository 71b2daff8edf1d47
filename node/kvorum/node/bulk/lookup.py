"""Serves LOOKUP."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Final

from kvorum.core.errors import (
    KvorumError,
)
from kvorum.core.keys import blocks_per_segment, slot_of
from kvorum.core.lookup_mode import LookupMode
from kvorum.node.bulk.context import NamespaceHandle, ServerContext
from kvorum.node.bulk.role import reply
from kvorum.node.bulk.shm import pack_locations
from kvorum.node.engine.events import Lookup, LookupReply
from kvorum.placement.block_routing import block_shards
from kvorum.v1 import bulk

_NEW_STATE: Final = partial(tuple.__new__, bulk.BlockState)  # twice as fast as calling the class
_LOOKUP: Final = int(bulk.Opcode.LOOKUP)
_MODES: Final = tuple(LookupMode)


def lookup(
    context: ServerContext,
    ns: NamespaceHandle,
    header: bulk.Header,
    body: bytes,
    *,
    can_locate: bool,
) -> bytes | None:
    """Return the response, or None for a quiet request; raise `KvorumError` to reject it."""
    keys, lease_ms = bulk.parse_lookup(header, body)
    count, flags = header.count, header.flags
    serve = partial(
        _respond,
        context,
        ns,
        keys[:count],
        lease_ms,
        flags,
        header.request_id,
        keys[count:],
        can_locate=can_locate,
    )
    if not (flags & bulk.QUIET and flags & bulk.MODE):
        return serve()
    with contextlib.suppress(KvorumError):  # the client's next request gets the same error
        serve()
    return None


def _respond(  # noqa: PLR0913, PLR0917  # the request's fields
    context: ServerContext,
    ns: NamespaceHandle,
    keys: tuple[bytes, ...],
    lease_ms: int,
    flags: int,
    request_id: int,
    successors: tuple[bytes, ...],
    *,
    can_locate: bool,
) -> bytes:
    """Return the response to a LOOKUP; raise `KvorumError` to reject it."""
    driver, role = context.driver, context.role
    mode = _MODES[(flags & bulk.MODE) >> bulk.MODE_SHIFT]
    describe = flags & bulk.DESCRIBE if mode <= LookupMode.PEEK else 0
    locate = bool(describe and flags & bulk.LOCATE and can_locate)
    if lease_ms and context.cold_tier is not None:
        locate = False  # a client may map located blocks, but here a lease lets them leave
    segment = ns.segment_blocks or _segment_blocks(context, ns)
    count, mine = len(keys), role.shard
    if count <= segment:  # a single segment has a single shard
        shards = [role.shards[slot_of(keys[0])]] * count
        owned = (shards[0] == mine,) * count
    else:
        shards = block_shards(keys, segment, role.shards.__getitem__)
        owned = tuple([shard == mine for shard in shards])
    found = driver.apply(
        Lookup(
            ns.namespace,
            ns.fingerprint_digest,
            keys,
            owned,
            lease_ms,
            bool(describe),
            locate,
            mode,
            successors,
        )
    )
    until_ms, left_ms = found.lease_until_ms or 0, 0
    if until_ms:
        left_ms = max(until_ms - driver.clock.now_ms(), 0)
    states = _states(found, shards) if describe else []
    packed_body = bulk.pack_found(bulk.LookupResult(found.present, left_ms, until_ms, states))
    locations = pack_locations(context.board, found.spans) if found.spans else b""
    if locations:
        packed_body, describe = packed_body + locations, describe | bulk.LOCATE
        context.counters.shared_bytes_out += sum([span[1] for span in found.spans])
    return reply(
        role,
        _LOOKUP,
        request_id,
        packed_body,
        flags=describe,
        count=len(states),
        staleness_ms=role.staleness_ms(driver.clock.now_ms()) if role.behind_since_ms else 0,
    )


def _segment_blocks(context: ServerContext, ns: NamespaceHandle) -> int:
    """Return the blocks per segment, caching it in the handle if the fingerprint matches."""
    record = context.driver.namespace(ns.namespace)
    segment = blocks_per_segment(record.fingerprint.block_tokens)
    if record.fingerprint.digest() == ns.fingerprint_digest:
        ns.segment_blocks = segment
        ns.namespace = record.id  # the engine's dict lookup then matches by identity
    return segment


def _states(found: LookupReply, shards: list[int]) -> list[bulk.BlockState]:
    return [
        _NEW_STATE((miss or 0, shard, parts, size_bytes, group))
        for (miss, size_bytes, parts, group), shard in zip(found.blocks, shards, strict=True)
    ]
