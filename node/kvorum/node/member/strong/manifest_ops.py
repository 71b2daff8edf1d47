"""Strong-tier operations on manifests alone, and the mapping from outcomes to errors.

Before a read, the caller must have passed a read barrier or have chosen replica consistency.

During a slot migration the old owner serves reads until the new one does, so reads never wait for
the switch. A write waits for the few commits of the switch, and is then applied here or definitely
rejected.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import lru_cache
from typing import Final

from kvorum.consensus.machines.command import CLIENT_BYTES, Kind, Outcome, Proposal, Result
from kvorum.consensus.machines.control.namespaces import NamespaceEntry
from kvorum.consensus.machines.encoding import Reader
from kvorum.consensus.machines.shard.commands import (
    Condition,
    DeleteItem,
    ItemResult,
    decode_item_results,
    encode_delete,
)
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.consensus.machines.shard.manifests import Manifest, manifest_key
from kvorum.consensus.machines.shard.slot_ownership import MigrationStage
from kvorum.core.errors import (
    DeadlineError,
    InternalError,
    InvalidArgumentError,
    KvorumError,
    NotOwnerError,
    OverloadedError,
    QuotaError,
    UnavailableError,
)
from kvorum.core.keys import blocks_per_segment, slot_of
from kvorum.core.write_id import parse_write_id
from kvorum.node.control.rpc.proto_conversion import miss_value
from kvorum.node.engine.events.base import Miss
from kvorum.node.member.strong.context import StrongContext
from kvorum.v1 import cache_pb2, common_pb2

STALE_RETRY_S: Final = 0.5
"""Retry hint for errors caused by stale cluster state."""


MIGRATING_RETRY_S: Final = 0.05
"""Retry hint for a slot that is switching owners."""
_HELD: Final = "the slot is migrating to another shard"


_ITEM_ERRORS: Final[dict[Outcome, tuple[type[KvorumError], str, float | None]]] = {
    Outcome.NOT_OWNER: (NotOwnerError, "the slot belongs to another shard", None),
    Outcome.STALE_EPOCH: (
        UnavailableError,
        "the slot moved to this shard during the write",
        STALE_RETRY_S,
    ),
    Outcome.HELD: (UnavailableError, _HELD, MIGRATING_RETRY_S),
    Outcome.STALE_GENERATION: (
        UnavailableError,
        "the namespace was invalidated during the write",
        STALE_RETRY_S,
    ),
    Outcome.QUOTA: (QuotaError, "namespace quota exceeded", None),
    Outcome.CAPACITY: (QuotaError, "the shard has reached its block limit", None),
    Outcome.FORBIDDEN: (UnavailableError, "too few zones hold the payload", STALE_RETRY_S),
}

POLL_S: Final = 0.005
"""Polling interval while a slot is switching owners."""


@lru_cache(maxsize=64)
def fingerprint_digest(canonical: bytes) -> bytes:
    """Return the digest of a fingerprint's canonical bytes."""
    return hashlib.sha3_512(canonical).digest()


def is_expired(entry: NamespaceEntry, manifest: Manifest, clock_ms: int) -> bool:
    """Whether a block has outlived its namespace's TTL, in log time."""
    ttl_ms = entry.policy.ttl_ms
    return bool(ttl_ms) and manifest.changed_ms + ttl_ms <= clock_ms


def find(machine: ShardMachine, entry: NamespaceEntry, key: bytes) -> Manifest | Miss:
    """Return a block's readable manifest, or the miss reason."""
    manifest = machine.block(entry.number, key)
    if manifest is not None and manifest.generation >= entry.generation:
        return Miss.EXPIRED if is_expired(entry, manifest, machine.clock_ms) else manifest
    if machine.manifests.stored(manifest_key(entry.number, key)) is not None:
        return Miss.INVALIDATED
    return Miss.NEVER_STORED


def item_results(result: Result, count: int) -> list[ItemResult]:
    """Decode the per-item results of a batch.

    Raises:
        KvorumError: the batch as a whole was rejected.
    """
    if result.outcome is not Outcome.OK:
        raise batch_error(result.outcome)
    results = decode_item_results(result.body)
    if len(results) != count:
        raise InternalError(f"item result count mismatch: expected {count}, got {len(results)}")
    return results


def batch_error(outcome: Outcome) -> KvorumError:
    """Return the error for a command that was rejected as a whole."""
    match outcome:
        case Outcome.LATE:
            return DeadlineError("the command missed its deadline and was not applied")
        case Outcome.STALE_EPOCH:
            return UnavailableError("the slot map has changed", retry_after_s=STALE_RETRY_S)
        case Outcome.HELD:
            return UnavailableError(_HELD, retry_after_s=MIGRATING_RETRY_S)
        case Outcome.WINDOW | Outcome.SESSIONS_FULL:
            return OverloadedError("too many commands are outstanding", retry_after_s=STALE_RETRY_S)
        case _:
            return InternalError(f"unexpected outcome from the shard: {outcome.name}")


def item_error(result: ItemResult, field: str) -> KvorumError:
    """Return the error for one rejected item."""
    if result.outcome is Outcome.CONDITION:
        return InvalidArgumentError(
            f"condition failed: the stored version is {result.version}",
            field=f"{field}.if_group",
            limit=f"{result.version}",
        )
    make = _ITEM_ERRORS.get(result.outcome)
    if make is None:
        return InternalError(
            f"unexpected outcome from the shard: {result.outcome.name}", field=field
        )
    kind, message, retry_after_s = make
    return kind(message, field=field, retry_after_s=retry_after_s)


def write_of(entry: NamespaceEntry, write_id: str) -> Proposal | None:
    """Return the session and sequence number for a write ID, which tenants never share."""
    if not write_id:
        return None
    client, sequence, lowest = parse_write_id(write_id)
    session = hashlib.sha256(f"{entry.tenant}/{client}".encode()).digest()[:CLIENT_BYTES]
    return Proposal(client=session, sequence=sequence, lowest=lowest)


async def resolve(
    context: StrongContext, write: Proposal | None, left_s: float, *, named: bool
) -> list[ItemResult]:
    """Return the results of a write; none if it was not applied, in which case it never will be.

    A `TICK` with the write's sequence number either gets the recorded result, or takes its place.
    """
    result = await context.group.submit(Kind.TICK, b"", left_s, write=write)
    if result.outcome is not Outcome.OK or not result.body:
        return []
    if named:
        return [ItemResult(Outcome.OK, Reader(result.body).u64())]
    return decode_item_results(result.body)


async def read_barrier(context: StrongContext, slots: Collection[int], end: float) -> None:
    """Pass a read barrier, waiting until `end` for any of `slots` that is being imported.

    Raises:
        UnavailableError: no leader with a quorum is reachable.
    """
    migrations = context.group.machine.slot_ownership.migrations
    while True:
        await context.group.barrier(max(end - time.monotonic(), 0.001))
        is_importing = any(migrations.stage(slot) is MigrationStage.IMPORTING for slot in slots)
        if not is_importing or time.monotonic() >= end:
            return
        await asyncio.sleep(POLL_S)


async def wait_initialized(context: StrongContext, timeout_s: float) -> None:
    """Wait until a new shard knows its slots, which it commits shortly after its first election."""
    end = time.monotonic() + timeout_s
    while not context.group.machine.ownership.epoch and time.monotonic() < end:  # noqa: ASYNC110  # the state machine has no events
        await asyncio.sleep(POLL_S)


async def wait_writable(context: StrongContext, slots: Collection[int], end: float) -> bool:
    """Wait while writes to `slots` are blocked; return False if `end` passes first."""
    blocks_writes = context.group.machine.slot_ownership.blocks_writes
    while any(blocks_writes(slot) for slot in slots):
        await asyncio.sleep(POLL_S)
        if time.monotonic() >= end:
            return False
    return True


async def submit_items(
    context: StrongContext,
    slots: Mapping[int, int],
    attempt: Callable[[Sequence[int], float], Awaitable[Sequence[ItemResult]]],
    end: float,
    *,
    once: bool = False,
) -> dict[int, ItemResult | KvorumError]:
    """Submit a batch, retrying the items that a slot migration blocks.

    Args:
        context: the tier's dependencies.
        slots: each item's slot, by item index.
        attempt: submits the given items with a timeout in seconds.
        end: the monotonic deadline.
        once: wait first and submit one command, because a write ID has only one result.

    Returns:
        Each item's result, or the error of the attempt that contained it. Items still blocked at
            the deadline are HELD and were not applied.
    """
    found: dict[int, ItemResult | KvorumError] = {}
    waiting = list(slots)
    if once and not await wait_writable(context, set(slots.values()), end):
        return dict.fromkeys(waiting, ItemResult(Outcome.HELD))
    while waiting:
        try:
            results = await attempt(waiting, max(end - time.monotonic(), 0.001))
        except KvorumError as error:
            found.update(dict.fromkeys(waiting, error))
            break
        answered = dict(zip(waiting, results, strict=True))
        found.update(answered)
        waiting = [index for index, one in answered.items() if one.outcome is Outcome.HELD]
        if once or not await wait_writable(context, {slots[index] for index in waiting}, end):
            break
    return found


async def submit(
    context: StrongContext,
    command: tuple[Kind, bytes],
    slot: int,
    left_s: float,
    until_ms: int | None = None,
    *,
    write: Proposal | None = None,
) -> Result:
    """Like `Group.submit` for one slot, but waits while a migration blocks its writes."""
    end = time.monotonic() + left_s
    while True:
        if not await wait_writable(context, (slot,), end):
            return Result(Outcome.HELD)
        result = await context.group.submit(
            *command, end - time.monotonic(), until_ms=until_ms, write=write
        )
        if write is not None or result.outcome is not Outcome.HELD:
            return result


def look_up(
    context: StrongContext,
    entry: NamespaceEntry,
    keys: Sequence[bytes],
    shards: Sequence[int],
    shard: int,
    block_tokens: int,
) -> list[cache_pb2.BlockState]:
    """Return the state of a prompt's blocks. A miss applies to the rest of its segment.

    `shards` holds each block's shard by the map, and `shard` is this node's.
    """
    size = blocks_per_segment(block_tokens)
    states, broken = [], Miss.NEVER_STORED
    is_broken = is_ours = False
    for index, key in enumerate(keys):
        if index % size == 0:
            is_broken = False
            is_ours = context.serves_reads(slot_of(key), is_mapped=shards[index] == shard)
        if not is_ours:
            stale = miss_value(Miss.STALE_EPOCH)
            states.append(cache_pb2.BlockState(miss=stale, shard=shards[index]))
            continue
        found: Manifest | Miss = broken
        if not is_broken:
            found = find(context.group.machine, entry, key)
        if isinstance(found, Miss):
            is_broken, broken = True, found
            states.append(cache_pb2.BlockState(miss=miss_value(found), shard=shard))
        else:
            states.append(_state(context, found, shard))
    return states


def _state(context: StrongContext, manifest: Manifest, shard: int) -> cache_pb2.BlockState:
    return cache_pb2.BlockState(
        shard=shard,
        size_bytes=manifest.size_bytes,
        parts=manifest.parts,
        group=manifest.version,
        version=manifest.version,
        zones=context.zones_of(manifest.zones),
    )


def present_prefix(states: Sequence[cache_pb2.BlockState]) -> int:
    """Return the length of the prefix of present blocks."""
    return next((at for at, state in enumerate(states) if state.miss), len(states))


def describe(
    context: StrongContext, entry: NamespaceEntry, refs: Sequence[common_pb2.BlockRef]
) -> list[cache_pb2.BlockStat]:
    """Return the `Stat` results for `refs`."""
    machine = context.group.machine
    stats = []
    for ref in refs:
        found: Manifest | Miss = Miss.STALE_EPOCH
        if context.serves_reads(ref.slot, is_mapped=True):
            found = find(machine, entry, ref.key)
        if isinstance(found, Miss):
            stats.append(cache_pb2.BlockStat(miss=miss_value(found)))
            continue
        age_ms = max(context.group.now_ms - found.changed_ms, 0)
        stats.append(
            cache_pb2.BlockStat(
                size_bytes=found.size_bytes,
                parts=found.parts,
                group=found.version,
                age_ms=age_ms,
                idle_ms=age_ms,
                version=found.version,
                zones=context.zones_of(found.zones),
            )
        )
    return stats


async def delete(
    context: StrongContext,
    entry: NamespaceEntry,
    refs: Sequence[common_pb2.BlockRef],
    deadline_s: float,
    write: Proposal | None = None,
) -> list[int]:
    """Delete blocks; return 1 for each that existed, else 0.

    Raises:
        OutcomeUnknownError: they may have been deleted, or may be later.
        KvorumError: at least one was not deleted.
    """
    items = [DeleteItem(entry.number, ref.key, ref.slot, Condition.OVERWRITE, 0) for ref in refs]
    epoch = context.ownership.epoch

    async def attempt(waiting: Sequence[int], left_s: float) -> list[ItemResult]:
        body = encode_delete(epoch, [items[index] for index in waiting])
        result = await context.group.submit(Kind.DELETE, body, left_s, write=write)
        return item_results(result, len(waiting))

    slots = dict(enumerate(ref.slot for ref in refs))
    results = await submit_items(
        context, slots, attempt, time.monotonic() + deadline_s, once=write is not None
    )
    counts = []
    for index in slots:
        result_or_error = results[index]
        if isinstance(result_or_error, KvorumError):
            raise result_or_error
        if result_or_error.outcome not in (Outcome.OK, Outcome.NOT_FOUND):
            raise item_error(result_or_error, f"blocks[{index}]")
        counts.append(int(result_or_error.outcome is Outcome.OK))
    return counts
