"""Asking: one exchange with one node over the bulk plane, or the news that gRPC has to do.

A connection that fails is no failure of the node: the caller asks again over gRPC, which says what
is the matter. Only what the node itself answers, and an answer that is late, are errors here.

StagedStoring: stores on the strong tier at a node of this machine, through shared memory.

The bytes are copied once, to the staging area; the node takes them from there. What a caller is
told is definite, or `OutcomeUnknownError`: once the node may have heard of a store, nothing but its
own word ends it, and no other way is tried.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple, TypeVar

from kvorum.client.buffers.sources import Source
from kvorum.client.errors import answered_error, miss_of
from kvorum.client.results import NodeLease
from kvorum.client.transport.bulk.connection import Channel
from kvorum.client.transport.bulk.pool import BulkPlane, Grip
from kvorum.client.transport.bulk.put import put, put_once, put_staged
from kvorum.client.transport.bulk.shm import Located, SharedMemory
from kvorum.client.transport.bulk.stream import Patience
from kvorum.client.transport.messages import LookupAnswer, Offer, PutCall, Question, Seen
from kvorum.client.transport.rpc import clear_tracebacks
from kvorum.core import limits
from kvorum.core.errors import DeadlineError, KvorumError, OutcomeUnknownError, UnauthenticatedError
from kvorum.core.keys import Chain
from kvorum.placement import Member
from kvorum.v1.bulk import Found, PutResult

T = TypeVar("T")

_ANSWER_STALLS: Final = 2
_ITEM_BYTES: Final = 256
_FIRST_BYTES: Final = 1 << 20
_FRAME_BYTES: Final = 8
_BODY_BYTES: Final = limits.BULK_BODY_BYTES_MAX - 1_024
_NO_RESPONSE: Final = Found(0, 0, 0, [])
_NEW: Final = tuple.__new__  # without a check of a length that is sure


def nothing() -> None:
    """There is nothing to do meanwhile."""


def exchange(
    plane: BulkPlane,
    member: Member,
    channel: Channel,
    task: Callable[[Channel], T],
    grip: Grip | None = None,
) -> T | None:
    """Do something on a channel and give it back; None if the connection was of no use.

    By `grip` another thread can give it up, which comes to None as well.

    Raises:
        DeadlineError: the node was too slow.
        KvorumError: what the node answered.
    """
    try:
        return task(channel) if grip is None else grip.use(channel, task)
    except KvorumError as error:
        if is_answer(plane, member, channel, error):
            raise
        return None
    except BaseException:
        channel.close()  # the answer was not read to its end
        raise
    finally:
        plane.give_back(member, channel)


def is_answer(plane: BulkPlane, member: Member, channel: Channel, error: KvorumError) -> bool:
    """Return whether what ended an exchange is for its caller; gRPC has to do if it is not.

    A channel that is of no use afterwards is closed, and a session that the node does not know is
    opened anew.
    """
    clear_tracebacks(error)
    if error is not channel.refusal:
        channel.close()  # whatever it was, the answer was not read to its end
    if isinstance(error, UnauthenticatedError):
        plane.forget(member)
        return False
    return channel.open or isinstance(error, DeadlineError)


class Told(NamedTuple):
    """What a node told about the blocks of a prompt.

    Attributes:
        found: as it came.
        incarnation: birth number of the node.
        transport: how it came.
        shared: the node's shared memory, in which `found` may name places; None without.
    """

    found: Found
    incarnation: int
    transport: str
    shared: SharedMemory | None = None

    def answer(self, member: Member) -> LookupAnswer:
        """Return it as answers add up."""
        shard = member.shard
        seen = [
            _NEW(Seen, (miss_of(miss) if miss else None, group, size, parts, ()))
            if at == shard
            else None
            for miss, at, parts, size, group in self.found.states
        ]
        shared, places = self.shared, self.found.places
        located = Located(shared, places, len(seen)) if places and shared is not None else None
        return LookupAnswer(
            seen, self.lease(member), self.transport, located=located, present=self.found.present
        )

    def lease(self, member: Member) -> NodeLease | None:
        """Return the promise that came with it."""
        _, lease_ms, expires, _, _ = self.found
        if not lease_ms:
            return None
        return NodeLease(member.name, expires, lease_ms, self.incarnation)


def lookup(  # whom, what, until when, and what to do meanwhile
    plane: BulkPlane,
    member: Member,
    question: Question,
    end: float,
    wait_s: float,
    meanwhile: Callable[[], None] = nothing,
) -> Told | None:
    """Return what a node says about the blocks of a prompt; None if gRPC has to ask.

    Args:
        plane: the channels.
        member: the node.
        question: what to ask.
        end: when the caller's time is over, in seconds of the monotonic clock.
        wait_s: seconds to wait for the answer.
        meanwhile: called once the question is on its way, while the node works on the answer.

    Raises:
        DeadlineError: the answer did not come in time.
        KvorumError: what the node answered.
    """
    pool = plane.pool(member)
    channel = None if pool is None else pool.acquire(end, plane.stall_s)
    if pool is None or channel is None:
        return None
    view = question.view
    try:  # as `exchange`, without a call more: this is the way of every lookup
        handle = channel.handles.get((view.namespace, view.fingerprint_digest))
        if handle is None:
            patience = Patience(end, plane.stall_s)
            handle = channel.handle(view.namespace, view.fingerprint_digest, patience)
        count = channel.send_lookup(handle, question, end)
        meanwhile()
        found = (
            _NO_RESPONSE
            if count is None
            else channel.found(count, Patience(end, plane.stall_s), wait_s)
        )
        if found is None:
            raise channel.late(wait_s)  # noqa: TRY301  # the same way out as any other
        return _NEW(Told, (found, channel.incarnation, channel.way, channel.shared))
    except KvorumError as error:
        if is_answer(plane, member, channel, error):
            raise
        return None
    except BaseException:
        channel.close()  # the answer was not read to its end
        raise
    finally:
        pool.give_back(channel)


def lookup_all(
    plane: BulkPlane, requests: Sequence[tuple[Member, Question]], end: float, wait_s: float
) -> dict[str, Told | KvorumError]:
    """Send all requests, then receive the responses, so that the nodes work in parallel.

    Args:
        plane: the channels.
        requests: one for each node.
        end: the deadline, in seconds of the monotonic clock.
        wait_s: seconds to wait for the responses after the last request, and for a blocked send.

    Returns:
        Response or error by node. A node is absent if the request has to be repeated over gRPC.
    """
    results: dict[str, Told | KvorumError] = {}
    sent: list[tuple[Member, Channel, int]] = []

    def send(member: Member, question: Question, channel: Channel, until: float) -> None:
        view = question.view
        handle = channel.handle(view.namespace, view.fingerprint_digest, Patience(until, wait_s))
        count = channel.send_lookup(handle, question, until)
        if count is None:
            results[member.name] = Told(_NO_RESPONSE, channel.incarnation, channel.way)
        else:
            sent.append((member, channel, count))

    def receive(member: Member, channel: Channel, count: int, until: float) -> None:
        found = channel.found(count, Patience(end, plane.stall_s), until - time.monotonic())
        if found is None:
            raise channel.late(wait_s)
        results[member.name] = Told(found, channel.incarnation, channel.way, channel.shared)

    with contextlib.ExitStack() as stack:
        for member, question in requests:
            until = min(end, time.monotonic() + wait_s)
            if (channel := plane.acquire(member, until)) is not None:
                stack.enter_context(_borrowed(plane, member, channel))
                with _errors_to(results, plane, member, channel):
                    send(member, question, channel, until)
            if time.monotonic() >= until:
                break  # at most one blocked node delays the caller
        until = min(end, time.monotonic() + wait_s)
        for member, channel, count in sent:
            with _errors_to(results, plane, member, channel):
                receive(member, channel, count, until)
    return results


@contextlib.contextmanager
def _borrowed(plane: BulkPlane, member: Member, channel: Channel) -> Iterator[None]:
    try:
        yield
    except BaseException:
        channel.close()  # a response may be unread
        raise
    finally:
        plane.give_back(member, channel)


@contextlib.contextmanager
def _errors_to(
    results: dict[str, Told | KvorumError], plane: BulkPlane, member: Member, channel: Channel
) -> Iterator[None]:
    try:
        yield
    except KvorumError as error:
        if is_answer(plane, member, channel, error):
            results[member.name] = error


class Storing:
    """One store of blocks at one node, over the bulk plane.

    Attributes:
        sent: payload bytes that went to the node, by transport.
        grip: by which another thread ends it.

    Args:
        plane: the channels.
        member: the node.
        call: what all requests of the store have in common.
        end: when to stop, in seconds of the monotonic clock.
    """

    def __init__(self, plane: BulkPlane, member: Member, call: PutCall, end: float) -> None:
        self.sent: dict[str, int] = {}
        self.grip = Grip()
        self._plane = plane
        self._member = member
        self._call = call
        self._end = end
        self._channel: Channel | None = None

    @property
    def possible(self) -> bool:
        """Whether the node is known to have a bulk plane."""
        return self._plane.pool(self._member) is not None

    def run(self, chain: Chain, source: Source, indices: Sequence[int]) -> list[PutResult] | None:
        """Store blocks; return one result for each, or None if gRPC has to do.

        Raises:
            DeadlineError: the node was too slow.
            KvorumError: what the node answered.
        """
        channel = self._channel = self._plane.acquire(self._member, self._end)
        if channel is None:
            return None

        def store(channel: Channel) -> list[PutResult]:
            view, call = self._call.view, self._call
            patience = Patience(self._end, self._plane.stall_s * _ANSWER_STALLS)
            handle = channel.handle(view.namespace, view.fingerprint_digest, patience)

            def offers(bytes_max: int) -> Iterator[Offer]:
                for some in _slices(source, indices, call.first_block, bytes_max):
                    yield call.offer(chain, source, some, handle, self._count)

            if len(indices) > 1:
                return put(channel, offers, patience)
            offer = call.offer(chain, source, indices, handle, self._count)
            return put_once(channel, offer, patience)

        return exchange(self._plane, self._member, channel, store, self.grip)

    def _count(self, size: int) -> None:
        if self._channel is not None:
            way = self._channel.way
            self.sent[way] = self.sent.get(way, 0) + size


def is_brief(source: Source, indices: Sequence[int], first_block: int) -> bool:
    """Return whether one frame can describe all blocks of a store."""
    frames = sum([len(source.frame_sizes(index - first_block)) for index in indices])
    return len(indices) * _ITEM_BYTES + frames * _FRAME_BYTES <= _BODY_BYTES


def _slices(
    source: Source, indices: Sequence[int], first_block: int, bytes_max: int
) -> Iterator[Sequence[int]]:
    """Cut a store into requests: as the bodies of frames want it, and of so many bytes at most.

    The first are smaller, so that the node has something to do soon.
    """
    begin, room, most = 0, _BODY_BYTES, min(_FIRST_BYTES, bytes_max)
    left = most
    for at, index in enumerate(indices):
        sizes = source.frame_sizes(index - first_block)
        size, payload = _ITEM_BYTES + _FRAME_BYTES * len(sizes), sum(sizes)
        if at > begin and (room < size or left < payload):
            yield indices[begin:at]
            most = min(2 * most, bytes_max)
            begin, room, left = at, _BODY_BYTES, most
        room -= size
        left -= payload
    yield indices[begin:]


def storing_at(plane: BulkPlane, member: Member, call: PutCall, end: float) -> Storing:
    """Return a store at a node, in the way of the tier that its blocks are of."""
    return (StagedStoring if call.view.strong else Storing)(plane, member, call, end)


class StagedStoring(Storing):
    """One store of blocks at one node; see the module and `Storing`."""

    @property
    def possible(self) -> bool:
        """Whether the node is known to share memory with this client."""
        return self._plane.may_stage(self._member)

    def run(self, chain: Chain, source: Source, indices: Sequence[int]) -> list[PutResult] | None:
        """Store blocks; return one result for each, or None if gRPC has to do.

        Raises:
            OutcomeUnknownError: nobody knows whether it took effect.
            KvorumError: it did not, and why.
        """
        if not is_brief(source, indices, self._call.first_block):
            return None
        channel = self._channel = self._plane.acquire_stage(self._member, self._end)
        if channel is None:
            return None

        def store(channel: Channel) -> list[PutResult] | None:
            view, left_s = self._call.view, self._end - time.monotonic()
            patience = Patience(self._end, max(left_s, self._plane.stall_s))
            handle = channel.handle(view.namespace, view.fingerprint_digest, patience)
            offer = self._call.offer(chain, source, indices, handle, self._count)
            return put_staged(channel, offer, patience)

        node = self._member.name
        try:
            results = exchange(self._plane, self._member, channel, store, self.grip)
        except KvorumError as error:
            if not self.sent:
                raise
            raise answered_error(error, node, is_answer=error is channel.refusal) from error
        if results is None and self.sent:
            raise OutcomeUnknownError(f"the connection to {node} ended before the write did")
        return results
