"""Serves LOOKUP."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.core.keys import blocks_per_segment, slot_of
from kvorum.core.lookups.block_states import with_shards
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.node.bulk.context import NamespaceHandle, ServerContext
from kvorum.node.bulk.shm import pack_locations, pack_part_locations
from kvorum.node.engine.events.blocks import LocateParts, Lookup, PartSpan
from kvorum.placement.block_routing import block_shards
from kvorum.wire.frames.header import (
    DESCRIBE,
    EACH_PART,
    LAST,
    LOCATE,
    MODE,
    QUIET,
    REPEATED,
    REPLY,
    UNLEASE,
    Header,
    Opcode,
    pack_plain,
)
from kvorum.wire.frames.lookups import FOUND, MODE_FLAGS, parse_lookup

_LOOKUP: Final = int(Opcode.LOOKUP)
_LAST_REPLY: Final = REPLY | LAST
_MODE_BITS: Final = MODE | UNLEASE
_MODES: Final = {
    **{flags | UNLEASE: mode for mode, flags in MODE_FLAGS.items()},  # other modes ignore the flag
    **{flags: mode for mode, flags in MODE_FLAGS.items()},
}


def lookup(
    context: ServerContext,
    ns: NamespaceHandle,
    header: Header,
    body: bytes,
    *,
    can_locate: bool,
) -> bytes | None:
    """Return the response, or None for a quiet request; raise `KvorumError` to reject it."""
    keys, lease_ms = parse_lookup(header, body)
    count, flags = header.count, header.flags
    driver, role = context.driver, context.role
    mode, describe, is_quiet, locate = _options(flags)
    locates_parts = locate and can_locate and flags & EACH_PART != 0
    # A client may map located blocks, but with a cold tier a lease lets them leave.
    may_leave = lease_ms and context.cold_tier is not None
    locate = locate and can_locate and not (may_leave or locates_parts)
    try:
        size = ns.segment_blocks or _segment_blocks(context, ns)
        wanted, owned, shards = keys[:count], (True,) * count, None
        for head in wanted[::size]:
            if role.shards[slot_of(head)] != role.shard:
                shards = block_shards(wanted, size, role.shards.__getitem__)
                owned = tuple(map(role.shard.__eq__, shards))
                break
        event = Lookup(
            ns.namespace,
            ns.fingerprint_digest,
            wanted,
            owned,
            lease_ms,
            False,  # the states stay packed
            locate,
            mode,
            keys[count:],
            role.shard,
            ns.is_tallied,
            flags & REPEATED != 0,
        )
        found = driver.apply(event)
    except KvorumError:
        if is_quiet:
            return None  # the client's next request gets the same error
        raise
    if is_quiet:
        return None
    until_ms = left_ms = 0
    if found.lease_until_ms:
        until_ms = found.lease_until_ms
        left_ms = max(until_ms - driver.clock.now_ms(), 0)
    response = FOUND.pack(found.present, left_ms, until_ms)
    if describe:
        response += with_shards(found.states, shards) if shards else found.states
    if found.spans and (locations := pack_locations(context.board, found.spans)):
        response += locations
        describe |= LOCATE
        _count_located(context, ns, found.spans)
    elif locates_parts and context.board and found.present and until_ms:
        located = driver.apply(LocateParts(ns.namespace, wanted[: found.present], until_ms))
        response += pack_part_locations(context.board, located, driver.clock.now_ms())
        describe |= LOCATE | EACH_PART
    staleness_ms = role.staleness_ms(driver.clock.now_ms()) if role.behind_since_ms else 0
    return pack_plain(
        _LOOKUP,
        describe | _LAST_REPLY,
        header.request_id,
        role.epoch,
        role.incarnation,
        0,
        count if describe else 0,
        staleness_ms,  # in place of the deadline
        0,
        response,
    )


def _count_located(
    context: ServerContext, ns: NamespaceHandle, spans: tuple[PartSpan, ...]
) -> None:
    """Count located blocks as read, if the client has no tallies with which to report a read."""
    if not ns.is_tallied:
        size = sum([span.size for span in spans])
        context.counters.shared_bytes_out += size
        context.counters.delivered_bytes += size


@lru_cache(maxsize=64)
def _options(flags: int) -> tuple[LookupMode, int, bool, bool]:
    """Return a request's mode and DESCRIBE flag, whether it is quiet, and whether it locates."""
    mode = _MODES[flags & _MODE_BITS]
    describe = flags & DESCRIBE if mode <= LookupMode.PEEK else 0
    return mode, describe, bool(mode and flags & QUIET), bool(describe and flags & LOCATE)


def _segment_blocks(context: ServerContext, ns: NamespaceHandle) -> int:
    """Return the blocks per segment, caching it in the handle if the fingerprint matches."""
    record = context.driver.namespace(ns.namespace)
    segment = blocks_per_segment(record.fingerprint.block_tokens)
    if record.fingerprint.digest() == ns.fingerprint_digest:
        ns.segment_blocks = segment
        ns.namespace = record.id  # the engine's dict lookup then matches by identity
    return segment
