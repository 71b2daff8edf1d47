"""Serves PULL: sends whole blocks from the arena to the data process of another member.

Unlike GET, it counts as no use of a block and ignores which shard owns the slot.
"""

from __future__ import annotations

from kvorum.node.bulk.context import ServerContext
from kvorum.node.bulk.get import Job, promote
from kvorum.node.bulk.outbox import OutgoingFrame
from kvorum.node.bulk.role import reply
from kvorum.node.engine.events import EndRead, Miss, NamespaceId, Snapshot
from kvorum.placement.credentials import PEER
from kvorum.v1 import bulk
from kvorum.v1.bulk.pulls import PullArgs


def pull(context: ServerContext, request: PullArgs, request_id: int) -> Job:
    """Respond with one frame per block. A block that has changed counts as evicted."""
    driver, namespace = context.driver, NamespaceId(request.tenant, request.namespace)
    for number, (key, group, size) in enumerate(request.items, 1):
        found = driver.snapshot(namespace, key)
        if found is Miss.OFFLOADED:
            yield from promote(context, namespace, (key,))
            found = driver.snapshot(namespace, key)
        runs, grant_id, miss = [], 0, found if isinstance(found, Miss) else 0
        if isinstance(found, Snapshot):
            runs, grant_id = [(one.offset, one.size) for one in found.extents], found.grant_id
            if (found.block.group, sum([length for _, length in runs])) != (group, size):
                driver.tell(EndRead(grant_id))
                runs, grant_id, miss = [], 0, Miss.EVICTED
        granted, is_last = size if grant_id else 0, number == len(request.items)
        context.begin_read(PEER, grant_id, granted)
        head = reply(
            context.role,
            bulk.Opcode.PULL,
            request_id,
            bytes((miss,)),
            is_last=is_last,
            count=1,
            payload_bytes=granted,
        )
        context.counters.call_bytes_out += len(head) + granted
        yield OutgoingFrame(head, runs, grant_id, granted, is_last=is_last)
