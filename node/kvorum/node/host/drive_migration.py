"""Migrates the drives that a host wrote with 0.5.0, so that it keeps their blocks.

The replicated logs of changes begin only with the first upgraded host, so they lack what it has
missed while it was stopped. It reads that from each member's own logs.
"""

from __future__ import annotations

import asyncio
import logging
import statistics
from collections.abc import Mapping
from typing import Final

from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.group import CONTROL_SHARD
from kvorum.node.control.cluster.peer import Peer
from kvorum.node.ipc.change_messages import ApplyChanges, ChangeKind
from kvorum.node.ipc.host_messages import ApplyUnpins, DiscardMissed
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import host_pb2

_LOG: Final = logging.getLogger(__name__)
_CALL_S: Final = 5.0


async def catch_up(
    driver: EngineClient,
    channels: PeerChannels,
    cluster_map: ClusterMap,
    caller: host_pb2.PollChangesRequest,
    cursors: Mapping[str, int],
) -> None:
    """Apply the changes since the cursors that 0.5.0 saved. Call it once the host has enrolled.

    Raises:
        KvorumError: fewer than half of some shard's members have responded.
    """
    if retired := [name for name in cursors if not cluster_map.has_member(name)]:
        _LOG.warning("discarding all blocks: %s was retired before the upgrade", retired[0])
        await driver.apply(DiscardMissed(None))
        return

    def complete_ms(shard: int) -> int:
        members = cluster_map.shard_members(shard)
        return statistics.median_high(cursors.get(member.name, 0) for member in members)

    async def read(member: Member) -> bool:
        request = host_pb2.PollChangesRequest(
            cursor=host_pb2.ChangeCursor(time_ms=cursors.get(member.name, 0)),
            complete_ms=complete_ms(member.shard) or complete_ms(CONTROL_SHARD),  # a new shard
        )
        request.MergeFrom(caller)
        try:
            await _read_member(driver, channels.peer(member), request)
        except KvorumError as error:
            _LOG.info("cannot read the missed changes: node=%s: %s", member.name, error)
            return False
        return True

    needed = {CONTROL_SHARD, *cluster_map.slots.counts()}
    for shard in sorted({member.shard for member in cluster_map.members}):
        are_read = await asyncio.gather(*map(read, cluster_map.shard_members(shard)))
        if shard in needed and 2 * sum(are_read) < len(are_read):
            raise UnavailableError(f"too few members of shard {shard} have responded")


async def _read_member(
    driver: EngineClient, peer: Peer, request: host_pb2.PollChangesRequest
) -> None:
    while True:
        response = await peer.call(peer.directory.PollChanges, request, _CALL_S)
        deletes, overwrites, unpins, *_ = response.records
        await driver.apply(ApplyChanges(ChangeKind.DELETE, deletes))
        await driver.apply(ApplyChanges(ChangeKind.OVERWRITE, overwrites))
        await driver.apply(ApplyUnpins(unpins))
        if response.missed:
            _LOG.info("older blocks will not be restored: %s lacks changes", peer.name)
            await driver.apply(DiscardMissed(response.missed))
        if not response.more:
            return
        request.cursor.CopyFrom(response.cursor)
