"""Lookups, descriptions and deletions of a strong namespace's blocks; none of them moves payload.

Whoever calls has passed the read barrier just before, or was asked for what this replica has.

Blocks: what this replica of the shard's machine says of a block, by its namespace's policy.

Outcomes: what the shard's machine answers, as what a client is told.

Passing: what reads and writes do at a slot that is about to go from one shard to another.

Its former owner answers reads until the next one does, so that they never wait for each other. A
write waits for the few commits between the two, and then takes effect here or is refused for good.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import lru_cache
from typing import Final

from kvorum.consensus.machines import Kind, NamespaceEntry, Outcome, Result, ShardMachine
from kvorum.consensus.machines.shard.commands import (
    Condition,
    DeleteItem,
    ItemResult,
    decode_item_results,
    encode_delete,
)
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
from kvorum.node.engine.events import Miss
from kvorum.node.service.proto_conversion import miss_value
from kvorum.node.strong.context import StrongContext
from kvorum.v1 import cache_pb2, common_pb2

STALE_S: Final = 0.5
"""Seconds after which what this node knows of the cluster may have caught up."""


SOON_S: Final = 0.05
"""Seconds after which a slot that was on its way has mostly arrived."""
_HELD: Final = "the slot is about to go to another shard"


_ITEM_ERRORS: Final[dict[Outcome, tuple[type[KvorumError], str, float | None]]] = {
    Outcome.NOT_OWNER: (NotOwnerError, "another shard owns the slot", None),
    Outcome.STALE_EPOCH: (UnavailableError, "the slot came to this shard meanwhile", STALE_S),
    Outcome.HELD: (UnavailableError, _HELD, SOON_S),
    Outcome.STALE_GENERATION: (
        UnavailableError,
        "the namespace was invalidated meanwhile",
        STALE_S,
    ),
    Outcome.QUOTA: (QuotaError, "the namespace is at its quota", None),
    Outcome.CAPACITY: (OverloadedError, "the shard has as many blocks as it may", None),
    Outcome.FORBIDDEN: (UnavailableError, "too few zones hold the payload", STALE_S),
}

LOOK_S: Final = 0.005
"""Seconds between two looks at a slot that is on its way."""


@lru_cache(maxsize=64)
def fingerprint_digest(canonical: bytes) -> bytes:
    """Return the name of a fingerprint on the wire, of its canonical bytes."""
    return hashlib.sha3_512(canonical).digest()


def is_expired(entry: NamespaceEntry, manifest: Manifest, clock_ms: int) -> bool:
    """Whether a block has outlived its namespace's TTL, by the log's clock."""
    ttl_ms = entry.policy.ttl_ms
    return bool(ttl_ms) and manifest.changed_ms + ttl_ms <= clock_ms


def find(machine: ShardMachine, entry: NamespaceEntry, key: bytes) -> Manifest | Miss:
    """Return the manifest that may be read under a block key, or why there is none."""
    manifest = machine.block(entry.number, key)
    if manifest is not None and manifest.generation >= entry.generation:
        return Miss.EXPIRED if is_expired(entry, manifest, machine.clock_ms) else manifest
    if machine.manifests.remains(manifest_key(entry.number, key)) is not None:
        return Miss.INVALIDATED
    return Miss.NEVER_STORED


def item_results(result: Result, count: int) -> list[ItemResult]:
    """Return what became of each item of a batch.

    Raises:
        KvorumError: the whole batch took no effect, and why.
    """
    if result.outcome is not Outcome.OK:
        raise batch_error(result.outcome)
    results = decode_item_results(result.body)
    if len(results) != count:
        raise InternalError("the shard's machine answered another number of items")
    return results


def batch_error(outcome: Outcome) -> KvorumError:
    """Return the error for a command that took no effect as a whole."""
    match outcome:
        case Outcome.LATE:
            return DeadlineError("the command came after its deadline and took no effect")
        case Outcome.STALE_EPOCH:
            return UnavailableError("the slot map has changed", retry_after_s=STALE_S)
        case Outcome.HELD:
            return UnavailableError(_HELD, retry_after_s=SOON_S)
        case Outcome.WINDOW | Outcome.SESSIONS_FULL:
            return OverloadedError("too many commands are outstanding", retry_after_s=STALE_S)
        case _:
            return InternalError(f"the shard's machine answered {outcome.name}")


def item_error(result: ItemResult, field: str) -> KvorumError:
    """Return why one item took no effect."""
    if result.outcome is Outcome.CONDITION:
        return InvalidArgumentError(
            f"the version {result.version} is stored",
            field=f"{field}.if_group",
            limit=f"{result.version}",
        )
    make = _ITEM_ERRORS.get(result.outcome)
    if make is None:
        return InternalError(f"the shard's machine answered {result.outcome.name}", field=field)
    kind, message, retry_after_s = make
    return kind(message, field=field, retry_after_s=retry_after_s)


async def read_barrier(ground: StrongContext, slots: Collection[int], end: float) -> None:
    """Return once this replica may be read, right behind this call.

    Args:
        ground: what the tier stands on.
        slots: of this shard by the map. It waits for those that are still being brought here.
        end: when to give up, in seconds of the monotonic clock.

    Raises:
        UnavailableError: no leader that a majority follows can be reached.
    """
    passages = ground.group.machine.territory.passages
    while True:
        await ground.group.barrier(max(end - time.monotonic(), 0.001))
        is_coming = any(passages.stage(slot) is MigrationStage.COMING for slot in slots)
        if not is_coming or time.monotonic() >= end:
            return
        await asyncio.sleep(LOOK_S)


async def let_pass(ground: StrongContext, slots: Collection[int], end: float) -> bool:
    """Wait as long as writes of some slots have to; return whether there is time left."""
    is_awaited = ground.group.machine.territory.is_awaited
    while any(is_awaited(slot) for slot in slots):
        await asyncio.sleep(LOOK_S)
        if time.monotonic() >= end:
            return False
    return True


async def submit_items(
    ground: StrongContext,
    slots: Mapping[int, int],
    attempt: Callable[[Sequence[int], float], Awaitable[Sequence[ItemResult]]],
    end: float,
) -> dict[int, ItemResult | KvorumError]:
    """Carry out a batch; those of its items that have to wait are tried again, behind the others.

    Args:
        ground: what the tier stands on.
        slots: of each item, by its index.
        attempt: has the group carry out some items in some seconds.
        end: when to give up, in seconds of the monotonic clock.

    Returns:
        What became of each item, or what the attempt raised that it was part of. Items that waited
        in vain are HELD: they took no effect.
    """
    found: dict[int, ItemResult | KvorumError] = {}
    waiting = list(slots)
    while waiting:
        try:
            answers = await attempt(waiting, max(end - time.monotonic(), 0.001))
        except KvorumError as error:
            found.update(dict.fromkeys(waiting, error))
            break
        answered = dict(zip(waiting, answers, strict=True))
        found.update(answered)
        waiting = [index for index, one in answered.items() if one.outcome is Outcome.HELD]
        if not await let_pass(ground, {slots[index] for index in waiting}, end):
            break
    return found


async def submit(
    ground: StrongContext,
    what: tuple[Kind, bytes],
    slot: int,
    left_s: float,
    until_ms: int | None = None,
) -> Result:
    """Carry out a command about one slot, as `Group.submit` does; wait where writes have to."""
    end = time.monotonic() + left_s
    while True:
        if not await let_pass(ground, (slot,), end):
            return Result(Outcome.HELD)
        result = await ground.group.submit(*what, end - time.monotonic(), until_ms=until_ms)
        if result.outcome is not Outcome.HELD:
            return result


def look_up(
    ground: StrongContext,
    entry: NamespaceEntry,
    keys: Sequence[bytes],
    shards: Sequence[int],
    shard: int,
    block_tokens: int,
) -> list[cache_pb2.BlockState]:
    """Return the blocks of a prompt as they are here; a segment ends with its first miss.

    Args:
        ground: what the tier stands on.
        entry: the namespace.
        keys: of the prompt's blocks, from the first on.
        shards: the shard of each, by the map.
        shard: this node's.
        block_tokens: tokens of a block.
    """
    size = blocks_per_segment(block_tokens)
    states, broken = [], Miss.NEVER_STORED
    is_broken = is_ours = False
    for index, key in enumerate(keys):
        if index % size == 0:
            is_broken = False
            is_ours = ground.reads(slot_of(key), is_mapped=shards[index] == shard)
        if not is_ours:
            stale = miss_value(Miss.STALE_EPOCH)
            states.append(cache_pb2.BlockState(miss=stale, shard=shards[index]))
            continue
        found: Manifest | Miss = broken
        if not is_broken:
            found = find(ground.group.machine, entry, key)
        if isinstance(found, Miss):
            is_broken, broken = True, found
            states.append(cache_pb2.BlockState(miss=miss_value(found), shard=shard))
        else:
            states.append(_state(ground, found, shard))
    return states


def _state(ground: StrongContext, manifest: Manifest, shard: int) -> cache_pb2.BlockState:
    return cache_pb2.BlockState(
        shard=shard,
        size_bytes=manifest.size_bytes,
        parts=manifest.parts,
        group=manifest.version,
        version=manifest.version,
        zones=ground.zones_of(manifest.zones),
    )


def present(states: Sequence[cache_pb2.BlockState]) -> int:
    """Return how many blocks from the first on are present."""
    return next((at for at, state in enumerate(states) if state.miss), len(states))


def describe(
    ground: StrongContext, entry: NamespaceEntry, refs: Sequence[common_pb2.BlockRef]
) -> list[cache_pb2.BlockStat]:
    """Return blocks as `Stat` answers them."""
    machine = ground.group.machine
    stats = []
    for ref in refs:
        found: Manifest | Miss = Miss.STALE_EPOCH
        if ground.reads(ref.slot, is_mapped=True):
            found = find(machine, entry, ref.key)
        if isinstance(found, Miss):
            stats.append(cache_pb2.BlockStat(miss=miss_value(found)))
            continue
        age_ms = max(ground.group.now_ms - found.changed_ms, 0)
        stats.append(
            cache_pb2.BlockStat(
                size_bytes=found.size_bytes,
                parts=found.parts,
                group=found.version,
                age_ms=age_ms,
                idle_ms=age_ms,
                version=found.version,
                zones=ground.zones_of(found.zones),
            )
        )
    return stats


async def delete(
    ground: StrongContext,
    entry: NamespaceEntry,
    refs: Sequence[common_pb2.BlockRef],
    deadline_s: float,
) -> list[int]:
    """Delete blocks; return for each 1 if it went, 0 if it was absent.

    Raises:
        OutcomeUnknownError: they may have gone, or may still go.
        KvorumError: one of them did not go.
    """
    items = [DeleteItem(entry.number, ref.key, ref.slot, Condition.OVERWRITE, 0) for ref in refs]
    epoch = ground.ownership.epoch

    async def attempt(waiting: Sequence[int], left_s: float) -> list[ItemResult]:
        body = encode_delete(epoch, [items[index] for index in waiting])
        result = await ground.group.submit(Kind.DELETE, body, left_s)
        return item_results(result, len(waiting))

    slots = dict(enumerate(ref.slot for ref in refs))
    answers = await submit_items(ground, slots, attempt, time.monotonic() + deadline_s)
    counts = []
    for index in slots:
        answer = answers[index]
        if isinstance(answer, KvorumError):
            raise answer
        if answer.outcome not in (Outcome.OK, Outcome.NOT_FOUND):
            raise item_error(answer, f"blocks[{index}]")
        counts.append(int(answer.outcome is Outcome.OK))
    return counts
