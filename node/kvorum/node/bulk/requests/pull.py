"""Serves PULL and PULL_FILE: sends blocks and strong-tier payload to another node's data process.

Unlike GET, a pull counts as no use of a block and ignores which shard owns the slot. A node with a
one-sided transport may request the blocks' locations instead, which are leased like views.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import numpy as np

from kvorum.core.errors import ChecksumError
from kvorum.node.bulk.connections.jobs import Job, OutgoingFrame
from kvorum.node.bulk.context import ServerContext
from kvorum.node.bulk.requests.get import GrantedParts, promote
from kvorum.node.bulk.requests.view import ViewLeases
from kvorum.node.bulk.role import reply
from kvorum.node.engine.events.base import Miss, NamespaceId
from kvorum.node.engine.events.tiers import Purpose
from kvorum.node.runtime.storage.payload_paths import segment_path
from kvorum.system.files import read_all
from kvorum.wire.frames.header import LOCATE, Opcode
from kvorum.wire.frames.pulls import CHUNK_BYTES, FileRange, PullArgs, PullLocation, pack_location
from kvorum.wire.frames.session import ViewLease

_LEASE_MS: Final = 5_000
"""Of a block's location, unless the reader releases it."""


def pull(
    context: ServerContext,
    principal: str,
    request: PullArgs,
    request_id: int,
    views: ViewLeases | None,
) -> Job:
    """Respond with one frame per block: its payload, or with `views` its location.

    A block that has changed counts as evicted.
    """
    driver, namespace = context.driver, NamespaceId(request.tenant, request.namespace)
    reads_ahead = False
    for number, item in enumerate(request.items, 1):
        found = driver.engine.read_version(namespace, item, driver.clock.now_ms())
        if found is Miss.OFFLOADED and context.promoter is not None:
            if not reads_ahead:
                reads_ahead = True
                keys = [one.key for one in request.items[number - 1 :]]
                context.promoter.read_ahead(namespace, keys, Purpose.COPY)
            yield from promote(context, namespace, item.key, Purpose.COPY)
            found = driver.engine.read_version(namespace, item, driver.clock.now_ms())
        miss, (grant_id, runs) = (found, (0, [])) if isinstance(found, Miss) else (0, found)
        granted, is_last = item.size if grant_id else 0, number == len(request.items)
        context.begin_read(principal, grant_id, granted)
        if grant_id and views is not None:
            slot, generation, _, _ = views.open(
                GrantedParts(grant_id, granted, [], granted), _LEASE_MS
            )
            body = pack_location(PullLocation(ViewLease(slot, generation), runs))
            head = reply(
                context.role,
                Opcode.PULL,
                request_id,
                body,
                is_last=is_last,
                flags=LOCATE,
                count=1,
            )
            yield OutgoingFrame(head, is_last=is_last)
            continue
        head = reply(
            context.role,
            Opcode.PULL,
            request_id,
            bytes((miss,)),
            is_last=is_last,
            count=1,
            payload_bytes=granted,
        )
        context.counters.call_bytes_out += len(head) + granted
        yield OutgoingFrame(head, runs, grant_id, granted, is_last=is_last)


def pull_file(context: ServerContext, ranges: Sequence[FileRange], request_id: int) -> Job:
    """Respond with the bytes of each range, which the receiver verifies."""
    left = sum([one.size for one in ranges])
    for segment, offset, size in ranges:
        path = segment_path(context.settings.payload_dir, segment)
        for start in range(0, size, CHUNK_BYTES):
            count = min(size - start, CHUNK_BYTES)
            left -= count
            head = reply(
                context.role,
                Opcode.PULL_FILE,
                request_id,
                is_last=not left,
                payload_bytes=count,
            )
            reading = context.loop.run_in_executor(None, _frame, head, path, offset + start, count)
            yield reading
            if (frame := reading.result()) is None:
                raise ChecksumError(f"cannot read payload segment {segment}", field="ranges")
            context.counters.call_bytes_out += len(frame)
            yield OutgoingFrame(frame, is_last=not left)


def _frame(head: bytes, path: Path, offset: int, size: int) -> memoryview | None:
    frame = np.empty(len(head) + size, np.uint8).data  # a bytearray is zeroed with the GIL held
    frame[: len(head)] = head
    try:
        with path.open("rb", buffering=0) as file:
            read_all(file.fileno(), [frame[len(head) :]], offset)
    except (OSError, EOFError):
        return None
    return frame
