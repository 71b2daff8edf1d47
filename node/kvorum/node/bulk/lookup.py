"""Serves LOOKUP."""

from __future__ import annotations

from typing import Final

from kvorum.core.block_states import with_shards
from kvorum.core.errors import KvorumError
from kvorum.core.keys import blocks_per_segment, slot_of
from kvorum.core.lookup_mode import LookupMode
from kvorum.node.bulk.context import NamespaceHandle, ServerContext
from kvorum.node.bulk.role import Role
from kvorum.node.bulk.shm import pack_locations
from kvorum.node.engine.events import Lookup
from kvorum.v1.bulk import DESCRIBE, LAST, LOCATE, MODE, QUIET, REPLY, Header, Opcode, pack_plain
from kvorum.v1.bulk.header import UNLEASE
from kvorum.v1.bulk.lookups import FOUND, MODE_FLAGS, parse_lookup

_LOOKUP: Final = int(Opcode.LOOKUP)
_PEEK: Final = LookupMode.PEEK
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
    mode = _MODES[flags & _MODE_BITS]
    describe = flags & DESCRIBE if mode <= _PEEK else 0
    is_quiet = flags & QUIET and mode
    locate = False
    if flags & LOCATE and describe and can_locate:
        # A client may map located blocks, but with a cold tier a lease lets them leave.
        locate = not lease_ms or context.cold_tier is None
    try:
        size = ns.segment_blocks or _segment_blocks(context, ns)
        owned, shards = _ownership(role, keys, count, size)
        event = Lookup(
            ns.namespace,
            ns.fingerprint_digest,
            keys[:count],
            owned,
            lease_ms,
            False,  # the states stay packed
            locate,
            mode,
            keys[count:],
            role.shard,
        )
        found = driver.apply(event)
    except KvorumError:
        if is_quiet:
            return None  # the client's next request gets the same error
        raise
    if is_quiet:
        return None
    until_ms = found.lease_until_ms or 0
    left_ms = max(until_ms - driver.clock.now_ms(), 0) if until_ms else 0
    response = FOUND.pack(found.present, left_ms, until_ms)
    if describe:
        response += with_shards(found.states, shards, size) if shards else found.states
    if found.spans and (locations := pack_locations(context.board, found.spans)):
        response += locations
        describe |= LOCATE
        context.counters.shared_bytes_out += sum([span[1] for span in found.spans])
    staleness_ms = role.staleness_ms(driver.clock.now_ms()) if role.behind_since_ms else 0
    return pack_plain(
        _LOOKUP,
        describe | REPLY | LAST,
        header.request_id,
        role.epoch,
        role.incarnation,
        0,
        count if describe else 0,
        staleness_ms,  # in place of the deadline
        0,
        response,
    )


def _ownership(
    role: Role, keys: tuple[bytes, ...], count: int, size: int
) -> tuple[tuple[bool, ...], list[int] | None]:
    """Return whether each of `count` blocks is owned and, unless all are, each segment's shard."""
    for head in keys[:count:size]:
        if role.shards[slot_of(head)] != role.shard:
            break
    else:
        return (True,) * count, None
    shards = [role.shards[slot_of(head)] for head in keys[:count:size]]
    owned: list[bool] = []
    for shard in shards:
        owned += [shard == role.shard] * size
    return tuple(owned[:count]), shards


def _segment_blocks(context: ServerContext, ns: NamespaceHandle) -> int:
    """Return the blocks per segment, caching it in the handle if the fingerprint matches."""
    record = context.driver.namespace(ns.namespace)
    segment = blocks_per_segment(record.fingerprint.block_tokens)
    if record.fingerprint.digest() == ns.fingerprint_digest:
        ns.segment_blocks = segment
        ns.namespace = record.id  # the engine's dict lookup then matches by identity
    return segment
