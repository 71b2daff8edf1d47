"""Putting: one PUT or COMMIT on one channel, from the caller's memory to every item's result."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain
from typing import Final

from kvorum.client.transport.bulk.checksums import chunks
from kvorum.client.transport.bulk.connection import Channel
from kvorum.client.transport.bulk.shm import Stage
from kvorum.client.transport.bulk.stream import Patience
from kvorum.client.transport.messages import Offer, _completed
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    InternalError,
    KvorumError,
    OverloadedError,
    UnavailableError,
)
from kvorum.v1.bulk import (
    LAST,
    TRAILER,
    Opcode,
    PutResult,
    pack_put,
    parse_results,
    usual_results,
)

OFFER_BYTES: Final = 4 << 20
"""Bytes of the items of one offer, unless a single item has more."""

PENDING_MAX: Final = 8
"""Offers whose answers have not been read; the node takes 32 requests at once."""

STAGE_BYTES: Final = 16 << 20
"""Staging memory that a channel asks for."""

TRAILER_BYTES_MIN: Final = 512 << 10
"""Smaller blocks are summed in less time than two more system calls take."""

_SUMMED_BYTES: Final = 1 << 20
"""Bytes that are sent before they are summed: the processor's cache has them still."""

_PUT: Final = int(Opcode.PUT)
_COMMIT: Final = int(Opcode.COMMIT)
_NEW: Final = tuple.__new__  # without a check of a length that is sure


def put_once(channel: Channel, offer: Offer, patience: Patience) -> list[PutResult]:
    """Store the items of a single offer, as `put`; for few bytes keeping count costs as much."""
    stage = _stage(channel, patience)
    size, count = offer.size, len(offer.items)
    if stage is None or size > stage.octets.nbytes:
        opcode = _PUT
        _send(channel, offer, size, patience)
    else:
        opcode = _COMMIT
        _commit(channel, offer, stage, 0, patience)
    room = channel.room
    got = channel.came = channel.stream.receive_any(room, patience)
    number, incarnation = channel.number, channel.incarnation
    results = usual_results(room, got, opcode, number, incarnation, count)
    if results is None:
        channel.put_back()
        results = _Putting(channel, None, patience, {number: (Opcode(opcode), count)}).settle()
        if channel.ahead:
            channel.refuse(ChecksumError(f"{channel.node} sent more than it was asked for"))
    return results


def put_staged(channel: Channel, offer: Offer, patience: Patience) -> list[PutResult] | None:
    """Store the items of a single offer through the staging area, as `put_once`.

    Returns None if there is none, or they are more than it holds: then nothing was sent.
    """
    stage = _stage(channel, patience)
    if stage is None or offer.size > stage.octets.nbytes:
        return None
    return put_once(channel, offer, patience)


def put(
    channel: Channel,
    offers: Callable[[int], Iterable[Offer]],
    patience: Patience,
) -> list[PutResult]:
    """Store items, offer by offer; return one result for each item.

    They go over the connection, or through the staging area where there is one that is large
    enough. An offer is made when those before it are on their way: while the node takes those, the
    caller's thread computes checksums.

    Args:
        channel: the way.
        offers: returns the offers; several items of one have at most so many bytes together.
        patience: how long it may take.

    Raises:
        KvorumError: see `Channel`; what the node answered to the first offer that it refused.
    """
    stage = _stage(channel, patience)
    putting = _Putting(channel, stage, patience, {})
    for offer in offers(OFFER_BYTES if stage is None else min(OFFER_BYTES, stage.octets.nbytes)):
        putting.put(offer)
    return putting.settle()


class _Putting:
    """Offers under way on one channel; their answers come in any order."""

    def __init__(
        self,
        channel: Channel,
        stage: Stage | None,
        patience: Patience,
        pending: dict[int, tuple[Opcode, int]],
    ) -> None:
        self._results: dict[int, list[PutResult]] = {}
        self._channel = channel
        self._stage = stage
        self._patience = patience
        self._pending = pending
        self._room_at = 0  # where the staging area is free

    def put(self, offer: Offer) -> None:
        """Send an offer; its answer is waited for later, unless too many are under way."""
        while len(self._pending) >= PENDING_MAX:
            self._take()
        size, count, stage = offer.size, len(offer.items), self._stage
        if stage is None or size > stage.octets.nbytes:
            request = _send(self._channel, offer, size, self._patience)
            self._pending[request] = (Opcode.PUT, count)
            return
        if self._room_at + size > stage.octets.nbytes:
            while self._pending:  # the area may be used anew when the answers are there
                self._take()
            self._room_at = 0
        request = _commit(self._channel, offer, stage, self._room_at, self._patience)
        self._room_at += size
        self._pending[request] = (Opcode.COMMIT, count)

    def settle(self) -> list[PutResult]:
        """Wait for all answers; return what became of the items, in their order."""
        while self._pending:
            self._take()
        return [result for at in sorted(self._results) for result in self._results[at]]

    def _take(self) -> None:
        """Wait for the next answer.

        Raises:
            KvorumError: see `put`; the answers to all other offers were read then, too.
        """
        error = self._take_one()
        if error is not None:
            while self._pending:
                self._take_one()  # whatever it says: the channel is free for others afterwards
            self._channel.refusal = error
            raise error

    def _take_one(self) -> KvorumError | None:
        """Read one answer, to whichever offer; return the error that it is."""
        channel = self._channel
        header, answer = channel.next_frame(self._patience)
        number = header.request_id
        opcode, count = self._pending.pop(number, (Opcode.PUT, 0))
        try:
            channel.check(header, answer, number if count else 0, opcode)
        except KvorumError as error:
            if error is not channel.refusal:
                raise
            return error
        if header.payload_bytes or not header.flags & LAST or header.count != count:
            channel.refuse(
                InternalError(f"{channel.node} answered another number of items", field="results")
            )
        self._results[number] = channel.parsed(parse_results, header, answer)
        return None


def _send(channel: Channel, offer: Offer, size: int, patience: Patience) -> int:
    """Send an offer with its bytes; return the number of the request."""
    is_one = len(offer.items) == offer.items[0].parts == 1
    try:
        if is_one and size >= TRAILER_BYTES_MIN and channel.takes_trailers:
            _send_trailed(channel, offer, patience)
        else:
            body = pack_put(offer.summed(), offer.writer, offer.condition)
            frame = channel.frame(_PUT, 0, offer.handle, len(offer.items), body, patience.end, size)
            channel.stream.send((frame, *chain.from_iterable(offer.runs)), patience)
    except (DeadlineError, UnavailableError):
        channel.explain()
        raise
    offer.sent(size)
    return channel.number


def _send_trailed(channel: Channel, offer: Offer, patience: Patience) -> None:
    """Send one block with its checksums behind it: they are computed while the node receives."""
    (item,), (runs,), send = offer.items, offer.runs, channel.stream.send
    blank = bytes(4 * len(item.frame_sizes))
    body = pack_put([_completed(item, blank, 0)], offer.writer, offer.condition)
    size = item.size + len(blank)
    # By itself: the node finds memory while the kernel copies the first bytes.
    send((channel.frame(_PUT, TRAILER, offer.handle, 1, body, patience.end, size),), patience)
    sums = FrameSums(item.frame_sizes)
    for chunk in chunks(runs, _SUMMED_BYTES):
        send(chunk, patience)
        sums.update(*chunk)
    send((sums.packed,), patience)


def _commit(channel: Channel, offer: Offer, stage: Stage, at: int, patience: Patience) -> int:
    """Copy an offer's bytes to the staging area and send it; return the number of the request."""
    items, count = offer.staged(stage, at), len(offer.items)
    body = pack_put(items, offer.writer, offer.condition)
    channel.stream.send_short(channel.frame(_COMMIT, 0, offer.handle, count, body, patience.end))
    offer.sent(offer.size)
    return channel.number


def _stage(channel: Channel, patience: Patience) -> Stage | None:
    """Return the channel's staging area; None where there is none to be had.

    A node that has lent all its staging memory takes stores as well as ever: offering them to
    another one would tear parts that belong together apart.
    """
    if channel.shared is None:
        return None
    try:
        return channel.open_stage(STAGE_BYTES, patience)
    except OverloadedError:
        return None
