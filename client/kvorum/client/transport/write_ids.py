"""Gives strong-tier writes the IDs by which `kvorum.client.ops.outcomes` resolves them."""

from __future__ import annotations

import os
import secrets
import threading
import time
from collections.abc import Sequence
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.core.write_id import WRITE_ID_FIELD, WriteId
from kvorum.placement.topology import Member
from kvorum.v1 import common_pb2

_OUTSTANDING_MAX: Final = 1_024
"""The range of sequence numbers that a shard accepts at a time."""
_RESOLVE_S_MAX: Final = 120.0
"""How long a write can be resolved. A shard keeps its result for longer."""
_ROTATE_S: Final = 600
_PAUSE_S: Final = 60.0


class WriteIds:
    """Numbers a client's writes. Thread-safe.

    Attributes:
        nodes: the nodes that honour write IDs.
    """

    def __init__(self) -> None:
        self.nodes: set[str] = set()
        self._lock = threading.Lock()
        self._owner, self._client, self._sequence = (0, 0), "", 0
        self._outstanding: dict[int, float] = {}  # the deadline by sequence number, in order
        self._paused_until = 0.0

    def learn(self, answerer: common_pb2.Answerer) -> None:
        """Record whether the sender of a response honours write IDs."""
        (self.nodes.add if answerer.resolves_writes else self.nodes.discard)(answerer.node)

    def begin(self, deadline: float) -> WriteId | None:
        """Return an ID that is valid until `end` or the deadline; None if none is available."""
        with self._lock:
            now, outstanding = time.monotonic(), self._outstanding
            # A forked or restored copy of the process would receive the results of the original.
            if self._owner != (owner := (os.getpid(), int(time.time()) // _ROTATE_S)):
                self._owner, self._client = owner, secrets.token_hex(16)
            while outstanding and outstanding[first := next(iter(outstanding))] < now:
                del outstanding[first]
            sequence = self._sequence + 1
            lowest = next(iter(outstanding), sequence)
            if now < self._paused_until or sequence >= lowest + _OUTSTANDING_MAX:
                return None
            self._sequence, outstanding[sequence] = sequence, deadline
            return WriteId(self._client, sequence, lowest)

    def end(self, write_id: WriteId) -> None:
        """Allow the shard to forget a write's result."""
        with self._lock:
            self._outstanding.pop(write_id.sequence, None)

    def observe(self, error: KvorumError | None) -> None:
        """Send no IDs for a while if a shard has no room for them."""
        if error is not None and error.field == WRITE_ID_FIELD:
            self._paused_until = time.monotonic() + _PAUSE_S


class WriteAttempt:
    """The IDs of the requests of one write to `member`. Close it once the outcome is settled.

    Attributes:
        deadline: until when the outcome may be resolved.
        requests: for each item, the ID of the last request that contained it, and its position.
    """

    def __init__(self, ids: WriteIds, member: Member, deadline: float) -> None:
        self.member = member
        self.deadline = min(deadline, time.monotonic() + _RESOLVE_S_MAX)
        self.requests: dict[int, tuple[WriteId, int]] = {}
        self._ids = ids
        self._begun: list[WriteId] = []

    def next_id(self, items: Sequence[int] = (0,)) -> str:
        """Return the ID for a request with these items; empty if it cannot have one."""
        write_id = self._ids.begin(self.deadline) if self.member.name in self._ids.nodes else None
        if write_id is None:
            for item in items:
                self.requests.pop(item, None)
            return ""
        self._begun.append(write_id)
        self.requests.update({item: (write_id, at) for at, item in enumerate(items)})
        return str(write_id)

    def close(self) -> None:
        """End the IDs."""
        for write_id in self._begun:
            self._ids.end(write_id)
