"""Answers: the frames that answer a GET or VIEW, each item once, none that was not asked."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum.client.bulk.channel import Channel
from kvorum.client.bulk.patience import Patience
from kvorum.core import limits
from kvorum.core.errors import ChecksumError
from kvorum.v1.bulk import LAST, Opcode, Parts, Same, parse_parts, parse_same

# What the body of a frame mostly has: a record and one checksum for each item.
_HEAD_BYTES: Final = 24
_ITEM_BYTES: Final = 28
_FRAME_ITEMS: Final = limits.BULK_REPLY_ITEMS_MAX


def answers(
    channel: Channel, request: int, opcode: Opcode, count: int, patience: Patience
) -> Iterator[Parts | Same]:
    """Yield the frames that answer a GET or VIEW of so many items, each item once.

    The caller takes the payload of a frame before it asks for the next.

    Raises:
        KvorumError: see `Channel`.
    """
    at = 0  # the next item
    odd: set[int] | None = None  # all that are open, once frames came in another order
    last = False
    while not last:
        guess = _HEAD_BYTES + _ITEM_BYTES * min(count - at, _FRAME_ITEMS)
        header, body = channel.receive(request, opcode, patience, guess)
        last = bool(header.flags & LAST)
        parts = parse_same(header, body) or channel.parsed(parse_parts, header, body)
        first, end = parts.first, parts.first + header.count
        if odd is None and first == at and end <= count:
            at = end
        else:
            odd = set(range(at, count)) if odd is None else odd
            indices = set(range(first, end))
            if not indices <= odd:
                channel.refuse(
                    ChecksumError("an item came twice, or was not asked for", field="items")
                )
            odd -= indices
        if opcode == Opcode.VIEW and header.payload_bytes:
            channel.refuse(ChecksumError("a view came with a payload", field="payload"))
        yield parts
    if channel.ahead:
        channel.refuse(ChecksumError(f"{channel.node} sent more than it was asked for"))
    if at < count if odd is None else odd:
        channel.refuse(ChecksumError(f"{channel.node} cut the answer short", field="items"))


def views(channel: Channel, request: int, count: int, patience: Patience) -> Iterator[Parts | Same]:
    """Yield the frames that answer a VIEW, all of which lies inside the shared memory.

    Raises:
        KvorumError: see `Channel`.
    """
    for parts in answers(channel, request, Opcode.VIEW, count, patience):
        if channel.shared is None or not channel.shared.holds(parts):
            channel.refuse(ChecksumError("a view lies outside the shared memory", field="parts"))
        yield parts
