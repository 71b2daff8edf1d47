"""Finds out why a prompt misses, without counting as a lookup or changing the eviction order."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvorum.client.api.client import AsyncClient
from kvorum.client.config.policy import Consistency
from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.ops.blocks import BlockId, block_ids
from kvorum.client.ops.prefix import REASON_PRIORITY
from kvorum.client.transport.errors import miss_reason_of, parse_miss_reason
from kvorum.client.transport.rpc import namespace_ref
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.topology import NamespaceUse, NodeStatus
from kvorum.core.errors import KvorumError
from kvorum.core.extras import KeyExtras
from kvorum.core.keys import KnownKeys
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.core.tokens import Tokens, token_array
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2, common_pb2
from kvorum.v1.context import request_context

_REMOVALS: Final = ("evicted_blocks", "expired_blocks", "deleted_blocks", "unnamed_blocks")
_FAILURES: Final = (MissReason.NODE_DOWN, MissReason.TIMEOUT)
_HISTORY_BLOCKS: Final = 65_536  # the node's `history_blocks_max`


@dataclass(frozen=True, slots=True)
class ReplicaView:
    """What one member of the shard knows of the first missing block.

    Attributes:
        is_home: whether the block belongs on it. Other members hold temporary copies.
        reason: why it lacks the block; None if it has it.
        uptime_s: time since it started; None if its status is unknown.
        restarted: whether it restarted after the namespace was created.
        forgot: whether it has removed more blocks than it keeps records of.
        generation: of the namespace; 0 if unknown.
    """

    node: str
    zone: str
    is_home: bool
    reason: MissReason | None
    uptime_s: float | None = None
    restarted: bool = False
    forgot: bool = False
    generation: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Explanation:
    """How much of a prompt is cached, and why the rest is not.

    Attributes:
        blocks_found: length of the cached prefix.
        cause: a `MissReason` name, or RESTARTED, FORGOTTEN, MISPLACED, OTHER_ZONE or TOO_SHORT;
            None for a full hit.
        is_certain: False if no record of the block exists, so that it may also never have been
            stored.
        slot: of the first missing block.
        later_blocks: cached blocks after it, which a lookup cannot use.
        age_s: for a full hit, the time since its newest block was stored.
    """

    block_tokens: int
    blocks_total: int
    blocks_found: int
    cause: str | None = None
    is_certain: bool = True
    slot: int | None = None
    shard: int | None = None
    later_blocks: int = 0
    replicas: tuple[ReplicaView, ...] = ()
    age_s: float | None = None


async def explain(
    client: AsyncClient, tokens: Tokens | KnownKeys, extras: KeyExtras | None
) -> Explanation:
    """Explain the result that a lookup of `tokens` would have now.

    Raises:
        KvorumError: the tokens are malformed, or the cluster is unreachable.
    """
    prompt = tokens if isinstance(tokens, KnownKeys) else token_array(tokens)
    driver = client.use()
    stats = await driver.stat(prompt, extras, Consistency.LINEARIZABLE)
    meta, deadline = await driver.begin()
    size, total = meta.fingerprint.block_tokens, len(stats)
    missing = (
        s for s in stats if s.reason is not None or (meta.zone_only and meta.zone not in s.zones)
    )
    found = next((stat.index for stat in missing), total)
    if found == total:
        return Explanation(
            block_tokens=size,
            blocks_total=total,
            blocks_found=found,
            cause=None if stats else "TOO_SHORT",
            age_s=min((stat.age_s for stat in stats), default=None),
        )
    block = block_ids(meta, prompt, extras)[found]
    if meta.reads_hosts:  # other hosts report only the blocks that they have
        reason = stats[found].reason or MissReason.NEVER_STORED
        return Explanation(
            block_tokens=size,
            blocks_total=total,
            blocks_found=found,
            cause=reason.name,
            is_certain=reason is not MissReason.NEVER_STORED,
            later_blocks=sum(stat.reason is None for stat in stats[found + 1 :]),
        )
    shard = meta.map.shard_of(block.slot)
    members = meta.map.shard_members(shard)
    statuses, reasons = await asyncio.gather(
        client.status(),
        asyncio.gather(*(_reason(driver, meta, member, block, deadline) for member in members)),
    )
    by_name = {status.info.name: status for status in statuses}
    homes = meta.replicas_of(block.slot)
    replicas = tuple(
        _view(member, member in homes, reason, by_name.get(member.name), meta.namespace)
        for member, reason in zip(members, reasons, strict=True)
    )
    cause, is_certain = diagnose(replicas, strong=meta.strong)
    if meta.zone_only and stats[found].reason is None:
        is_down = all(one.reason in _FAILURES for one in replicas if one.is_home)
        cause = MissReason.NODE_DOWN.name if is_down else "OTHER_ZONE"
    return Explanation(
        block_tokens=size,
        blocks_total=total,
        blocks_found=found,
        cause=cause,
        is_certain=is_certain,
        slot=block.slot,
        shard=shard,
        later_blocks=sum(stat.reason is None for stat in stats[found + 1 :]),
        replicas=replicas,
    )


def diagnose(replicas: Sequence[ReplicaView], *, strong: bool) -> tuple[str, bool]:
    """Return the cause of a miss, and whether a node has a record of it."""
    if any(one.reason is None for one in replicas):
        return "MISPLACED", True
    reasons = {one.reason for one in replicas} - {*_FAILURES, MissReason.NEVER_STORED}
    for reason in REASON_PRIORITY:
        if reason in reasons:
            return reason.name, True
    homes = [one for one in replicas if one.is_home]
    down = [one for one in homes if one.reason in _FAILURES]
    if len(down) == len(homes):
        return MissReason.NODE_DOWN.name, True
    if strong:  # the log survives restarts, but keeps no record of collected blocks
        if any(one.generation > 1 for one in replicas):
            return MissReason.INVALIDATED.name, False
        return MissReason.NEVER_STORED.name, False
    return _unrecorded([one for one in homes if one not in down], is_one_down=bool(down))


def _unrecorded(homes: Sequence[ReplicaView], *, is_one_down: bool) -> tuple[str, bool]:
    """Return why no responding replica has a record of an eventual-tier block."""
    if any(not one.restarted and not one.forgot for one in homes):
        return MissReason.NEVER_STORED.name, not is_one_down
    if is_one_down:
        return MissReason.NODE_DOWN.name, False
    return ("RESTARTED" if all(one.restarted for one in homes) else "FORGOTTEN"), False


async def _reason(
    driver: AsyncDriver, meta: ClusterMetadata, member: Member, block: BlockId, deadline: float
) -> MissReason | None:
    request = cache_pb2.StatRequest(
        context=request_context(meta.map_digest),
        namespace=namespace_ref(meta.namespace, meta.fingerprint_digest),
        blocks=[common_pb2.BlockRef(key=block.key, slot=block.slot)],
    )
    method = driver.rpc.link(member).cache.Stat
    try:
        response = await driver.rpc.unary_untracked(
            member.name, method, request, deadline - time.monotonic()
        )
    except KvorumError as error:
        return miss_reason_of(error)
    return parse_miss_reason(response.stats[0].miss) if response.stats else MissReason.NODE_DOWN


def _view(
    member: Member,
    is_home: bool,
    reason: MissReason | None,
    status: NodeStatus | None,
    namespace: str,
) -> ReplicaView:
    if status is None or not status.reachable:
        return ReplicaView(member.name, member.zone, is_home, reason)
    unknown = NamespaceUse(namespace, 0, 0, 0, 0)
    use = next((use for use in status.namespaces if use.name == namespace), unknown)
    return ReplicaView(
        member.name,
        member.zone,
        is_home,
        reason,
        uptime_s=status.uptime_s,
        restarted=use.predates_restart,
        forgot=sum(status.counters.get(name, 0) for name in _REMOVALS) > _HISTORY_BLOCKS,
        generation=use.generation,
    )
