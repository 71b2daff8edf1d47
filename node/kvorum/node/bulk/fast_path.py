"""Prompt: answers a lookup or GET of one block that came whole and alone, in one go.

A client that asks for one block waits for the node's Python longer than for the kernel. So nothing
is done here before the answer leaves that can be done afterwards, and nothing is made that only
many blocks need. At anything unusual nothing has happened, and the frame goes the way of all
others.
"""

from __future__ import annotations

from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.core.keys import slot_of
from kvorum.node.bulk.channel import Inbox
from kvorum.node.bulk.context import Plane, Space
from kvorum.node.bulk.get import get_one
from kvorum.node.bulk.handler import Desk
from kvorum.node.bulk.outbox import Outbox, Outgoing
from kvorum.node.bulk.shm import place_of
from kvorum.v1 import bulk
from kvorum.v1.bulk import fast_requests

_OPCODE_AT: Final = 5
_LOOKUP: Final = int(bulk.Opcode.LOOKUP)
_GET: Final = int(bulk.Opcode.GET)
_DESCRIBED: Final = bulk.REPLY | bulk.LAST | bulk.DESCRIBE
_LOCATED: Final = _DESCRIBED | bulk.LOCATE


class Prompt:
    """Looks at what one connection received.

    Args:
        inbox: what was received.
        desk: who is served.
        outbox: where answers go.
        plane: what connections share.
    """

    __slots__ = ("_clock", "_counters", "_desk", "_engine", "_inbox", "_outbox", "_plane")

    def __init__(self, inbox: Inbox, desk: Desk, outbox: Outbox, plane: Plane) -> None:
        self._inbox = inbox
        self._desk = desk
        self._outbox = outbox
        self._plane = plane
        self._counters = plane.counters
        self._clock = plane.driver.clock
        self._engine = plane.driver.engine

    def answer(self) -> bool:
        """Answer what was received, if it is one usual request and nothing is before it.

        Returns:
            Whether it was that. If not, nothing has happened.

        Raises:
            OSError: the connection broke.
        """
        outbox, data = self._outbox, self._inbox.whole()
        size = len(data)
        if size < bulk.HEADER_BYTES or outbox.frames:
            return False
        opcode = data[_OPCODE_AT]
        try:
            if opcode == _LOOKUP:
                answer: bytes | Outgoing | None = self._look(data)
            elif opcode == _GET and self._desk.may_begin():
                answer = self._read(data)
            else:
                return False
        except KvorumError:
            return False  # again, to be refused
        if answer is None:
            return False
        if outbox.lingers or outbox.lends:
            outbox.hear()
        if isinstance(answer, Outgoing):
            outbox.push(answer)
        else:
            outbox.say(answer)
        self._inbox.skip(size)
        self._counters.frames_in += 1
        return True

    def _space(self, epoch: int, incarnation: int, handle: int, now_ms: int) -> Space | None:
        """Return what a handle stands for; None if the caller's session or view of it is over."""
        role, session = self._plane.role, self._desk.session
        if (
            session is None
            or now_ms >= session.expires_ms
            or (epoch and epoch != role.epoch)
            or (incarnation and incarnation != role.incarnation)
        ):
            return None
        return self._desk.spaces.get(handle)

    def _read(self, frame: memoryview) -> Outgoing | None:
        """Return the answer to a GET of one part; None if it is another frame, or not as usual."""
        asked = fast_requests.usual_get(frame)
        if asked is None:
            return None
        request_id, epoch, incarnation, handle, reading = asked
        space = self._space(epoch, incarnation, handle, self._clock.now_ms())
        return None if space is None else get_one(self._plane, space, reading, request_id)

    def _look(self, frame: memoryview) -> bytes | None:
        """Return the answer to a LOOKUP; None if it is another frame, or not as usual."""
        asked = fast_requests.usual_lookup(frame)
        if asked is None:
            return None
        flags, request_id, epoch, incarnation, handle, keys, lease_ms = asked
        now_ms = self._clock.now_ms()
        space = self._space(epoch, incarnation, handle, now_ms)
        if space is None:
            return None
        if len(keys) == 1 and flags & bulk.DESCRIBE:
            found = self._find(space, keys[0], lease_ms, flags, now_ms)
            if found is not None:
                role, (flags, body) = self._plane.role, found
                return bulk.pack_plain(
                    _LOOKUP, flags, request_id, role.epoch, role.incarnation, 0, 1, 0, 0, body
                )
        return self._desk.found(space, keys, lease_ms, flags, request_id)

    def _find(
        self, space: Space, key: bytes, lease_ms: int, flags: int, now_ms: int
    ) -> tuple[int, bytes] | None:
        """Return flags and body of the answer for one block that is here; None if it is not."""
        role = self._plane.role
        slot = slot_of(key)
        if role.shards[slot] != role.shard or role.behind_since_ms:
            return None
        found = self._engine.find(space.namespace, space.fingerprint_digest, key, lease_ms, now_ms)
        if found is None:
            return None
        span, until_ms = found
        left_ms = until_ms - now_ms if until_ms else 0
        body = fast_requests.pack_present(role.shard, span[1], span[4], left_ms, until_ms)
        board = self._plane.board
        if flags & bulk.LOCATE and board is not None and self._desk.views is not None:
            place = place_of(board, span)
            if place:
                self._engine.count_read(slot)
                return _LOCATED, body + place
        return _DESCRIBED, body
