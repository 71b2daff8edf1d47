"""Serves PULL and PULL_FILE: sends blocks and strong-tier payload to another node's data process.

Unlike GET, a pull counts as no use of a block and ignores which shard owns the slot. A node with a
one-sided transport may request the blocks' locations instead, which are leased like views.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np

from kvorum.core import limits
from kvorum.core.errors import ChecksumError
from kvorum.node.bulk.connections.jobs import Job, OutgoingFrame
from kvorum.node.bulk.connections.reactor import Run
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

_PULL: Final = int(Opcode.PULL)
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

    A block that has changed counts as evicted. Payload is sent in runs of blocks, each under one
    grant. A location has its own lease, and so is a run of one.
    """
    driver, namespace = context.driver, NamespaceId(request.tenant, request.namespace)
    bytes_max = limits.BULK_REPLY_BYTES if views is None else 0
    start, reads_ahead = 0, False
    while start < len(request.items):
        items = request.items[start : start + (limits.BULK_REPLY_ITEMS_MAX if bytes_max else 1)]
        read = partial(driver.engine.read_versions, namespace, items, bytes_max)
        grant_id, answers = read(driver.clock.now_ms())
        if answers[0] is Miss.OFFLOADED and context.promoter is not None:
            keys = [item.key for item in request.items[start:]]
            if not reads_ahead:
                reads_ahead = True
                context.promoter.read_ahead(namespace, keys, Purpose.COPY)
            yield from promote(context, namespace, keys, Purpose.COPY)
            grant_id, answers = read(driver.clock.now_ms())
        start += len(answers)
        is_last = start == len(request.items)
        pairs = zip(items, answers, strict=False)
        granted = sum([item.size for item, answer in pairs if not isinstance(answer, Miss)])
        context.begin_read(principal, grant_id, granted)
        if views is not None and not isinstance(runs := answers[0], Miss):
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
        earlier = [_payload_frame(context, request_id, one, is_last=False) for one in answers[:-1]]
        last = _payload_frame(context, request_id, answers[-1], is_last=is_last)
        yield OutgoingFrame(*last, grant_id, granted, is_last=is_last, earlier=earlier)


def _payload_frame(
    context: ServerContext, request_id: int, answer: list[Run] | Miss, *, is_last: bool
) -> tuple[bytes, list[Run]]:
    """Return the head and the payload of one block's response."""
    miss, runs = (answer, []) if isinstance(answer, Miss) else (0, answer)
    size = sum([size for _, size in runs])
    head = reply(
        context.role,
        _PULL,
        request_id,
        bytes((miss,)),
        is_last=is_last,
        count=1,
        payload_bytes=size,
    )
    context.counters.call_bytes_out += len(head) + size
    return head, runs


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
