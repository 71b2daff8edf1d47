"""A worker's calls to the cluster, in which the stored formats differ."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from kvorum.client import Hit
from kvorum.client.buffers.deferred import DeferredBlocks
from kvorum.client.cluster.usage_meter import unmetered
from kvorum.client.engines.shared.keyed import KeyedStore
from kvorum.client.engines.vllm.formats import whole_rows
from kvorum.client.engines.vllm.formats.row_names import part_names
from kvorum.client.engines.vllm.messages.transfers import PromptBlocks, RowValues, part_of
from kvorum.client.engines.vllm.worker.context import Blocks, TransferContext, remaining_s
from kvorum.client.lowlevel import access
from kvorum.client.lowlevel.opaque import OpaqueOps
from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.wire.frames.frame_sizes import CRC_BYTES


class Fetched(NamedTuple):
    """The writer's CRC-32C of each leading block that has arrived, and why the next has not."""

    checksums: list[int]
    reason: str = ""


def locate(context: TransferContext, wanted: Sequence[Blocks]) -> list[Hit | None]:
    """Return the leading blocks that the cluster has of each; None for whole rows.

    It blocks for rows. Each rank looks its own parts up, because it may have its own host node.
    """
    places = [blocks.segment.blocks for blocks in wanted]
    rows = [
        (x, at.number) for x, at in zip(places, wanted, strict=True) if isinstance(x, RowValues)
    ]
    if not rows or rows[0][0].are_whole:
        return [place if isinstance(place, Hit) else None for place in places]
    ops, hits = OpaqueOps(context.client.result()), list[Hit | None]()
    for batch in _batches(rows):
        names = [name for values, part in batch for name in part_names(values.names, part)]
        hit, start = _look_up(ops, names), 0
        for values, _ in batch:
            own = part_of(hit, start, start + len(values.names)) if hit.blocks else hit
            hits.append(replace(own, tokens=len(own.blocks) * values.tokens))
            start += len(values.names)
    return hits


def _batches(rows: Iterable[tuple[RowValues, int]]) -> Iterator[list[tuple[RowValues, int]]]:
    batch: list[tuple[RowValues, int]] = []
    count = 0
    for values, part in rows:
        if batch and count + len(values.names) > limits.LOOKUP_BLOCKS_MAX:
            yield batch
            batch, count = [], 0
        batch.append((values, part))
        count += len(values.names)
    yield batch


def _look_up(ops: OpaqueOps, names: Sequence[bytes]) -> Hit:
    """Look all up as one prompt, for which a node on this host returns their places in its arena.

    Other hosts know that they are none, so a search there may end early.
    """
    hit = unmetered(ops.lookup_prefix(names, 0, limits.LOOKUP_BUDGET_S_CAP))
    if not (rest := names[len(hit.blocks) :]):
        return hit
    found = itertools.takewhile(bool, ops.lookup(rest, 0, limits.LEASE_S_DEFAULT))
    blocks = (*hit.blocks, *filter(None, found))
    return replace(hit, tokens=len(blocks), blocks=blocks)


def release(context: TransferContext, hits: Iterable[Hit | None]) -> None:
    """End the leases of `locate`, which would keep the copies of a prefetch in the arena."""
    if keys := [block.key for hit in hits if hit is not None for block in hit.blocks]:
        access.release_at_home(context.client.result(), keys)


def tag(blocks: Blocks, positions: range) -> int:
    """Identify a window. A name covers all earlier tokens, and the length says where it starts."""
    place, last = blocks.segment.blocks, positions[-1]
    name = place.blocks[last].key if isinstance(place, Hit) else b""
    if isinstance(place, RowValues):
        (name,) = part_names(place.names[last : last + 1], blocks.number)
    return crc32c(name) << 32 | len(positions)


def fetch(  # what to read, and where to
    context: TransferContext,
    blocks: Blocks,
    hit: Hit | None,
    positions: range,
    into: Sequence[memoryview],
    deadline: float,
) -> Fetched:
    """Read and verify some of the blocks, whose `locate` has returned `hit`."""
    if hit is None:
        count = _fetch_whole_rows(context, blocks, positions, into, deadline)
        return Fetched([*map(crc32c, into[:count])], "" if count == len(into) else "MISSING")
    if len(hit.blocks) < positions.stop:
        return Fetched([], "MISSING")
    client, own = context.client.result(), part_of(hit, positions.start, positions.stop)
    fetched, received = access.fetch_with_checksums(client, own, into, remaining_s(deadline))
    checksums = []
    for at in range(fetched.tokens // client.fingerprint.block_tokens):
        if len(received[at]) == CRC_BYTES:
            checksums.append(int.from_bytes(received[at], "little"))
        else:  # it was stored in several frames, each of which the fetch has verified
            checksums.append(crc32c(into[at]))
    return Fetched(checksums, "" if fetched.reason is None else fetched.reason.name)


def _fetch_whole_rows(
    context: TransferContext,
    blocks: Blocks,
    positions: range,
    into: Sequence[memoryview],
    deadline: float,
) -> int:
    values, place, client = blocks.segment.blocks, context.whole_row_place, context.client.result()
    if not isinstance(values, RowValues) or place is None or not blocks.part.cuts:
        return 0
    return whole_rows.read_part(
        KeyedStore(context.settings, client.fingerprint, values.tokens, client),
        place,
        blocks.part.cuts,
        zip(values.names[positions.start : positions.stop], into, strict=True),
        block_pages=blocks.segment.block_pages,
        until_s=deadline,
    )


def store(
    context: TransferContext,
    blocks: Blocks,
    positions: range,
    source: DeferredBlocks,
    deadline: float,
) -> bool:
    """Store some of the blocks, and return whether all were accepted."""
    client, place = context.client.result(), blocks.segment.blocks
    if isinstance(place, PromptBlocks):
        end = (place.first_block + positions.stop) * client.fingerprint.block_tokens
        result = client.store(
            place.tokens[:end],
            source,
            extras=place.extras,
            first_block=place.first_block + positions.start,
            deadline_s=remaining_s(deadline),
        )
        return bool(result)
    if isinstance(place, Hit):
        raise TypeError("a hit cannot be stored")
    earlier = None
    if place.earlier is not None:
        earlier = part_names([*place.earlier, *place.names[: positions.start]], blocks.number)
    accepted = OpaqueOps(client).store_source(
        part_names(place.names[positions.start : positions.stop], blocks.number),
        source,
        place.tokens * len(positions),
        earlier,
        deadline=deadline,
        overwrite=place.replaces,
    )
    return len(accepted) == len(positions)
