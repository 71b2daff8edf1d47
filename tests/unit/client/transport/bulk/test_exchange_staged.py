"""Stores on the strong tier through shared memory: definite, or said to be unknown.

Method: the node's end is played; the plane is as much of one as a store needs.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest

from kvorum.client.transport.bulk.connection import Connection
from kvorum.client.transport.bulk.exchange import StagedPut
from kvorum.client.transport.bulk.pool import BulkTransport
from kvorum.client.transport.bulk.shm import SharedMemory
from kvorum.client.transport.messages import PutContext
from kvorum.core.errors import DeadlineError, KvorumError, OutcomeUnknownError, OverloadedError
from kvorum.core.keys import Chain
from kvorum.placement import Member
from kvorum.v1 import bulk
from tests.unit.client.transport.bulk.peer import NODE, Peer, playing, timeouts
from tests.unit.client.transport.bulk.test_put import area, batch

DATA = b"x" * 5_000
STORED = bulk.PutResult(1, None, 2, 5, ("a", "b"), 3)


def store(conn: Connection, size: int = 10_000) -> list[bulk.PutResult] | None:
    """Store one block; `size` is the staging area's, 0 for none."""
    conn.shared = cast("SharedMemory", object())
    conn.stage = area(size) if size else None
    conn.welcome = cast("Any", SimpleNamespace(stage_bytes_max=0))
    conn.handle = lambda *_: 1  # type: ignore[method-assign]
    plane = SimpleNamespace(
        stall_s=20.0,
        acquire_stage=lambda *_: conn,
        release=lambda *_: None,
        forget=lambda *_: None,
    )

    def offered(*given: Any) -> Any:
        made = batch(DATA)
        made.sent = given[-1]
        return made

    call = SimpleNamespace(
        meta=SimpleNamespace(namespace="n", fingerprint_digest=b"d"), first_block=0, batch=offered
    )
    storing = StagedPut(
        cast("BulkTransport", plane),
        Member(NODE, "a", 0, "127.0.0.1:1"),
        cast("PutContext", call),
        timeouts().deadline,
    )
    source: Any = SimpleNamespace(frame_sizes=lambda _: (len(DATA),))
    return storing.run(cast("Chain", None), source, [0])


def refusing(error: KvorumError) -> Callable[[Peer], None]:
    return lambda peer: peer.answer(peer.take(), bulk.pack_error(error), opcode=bulk.Opcode.ERROR)


def hang_up(peer: Peer) -> None:
    peer.take()
    peer.close()


def test_the_node_is_told_where_the_bytes_lie() -> None:
    def script(peer: Peer) -> None:
        asked = peer.take()
        assert asked[0].opcode == bulk.Opcode.COMMIT
        assert not asked[2]
        peer.answer(asked, bulk.pack_results([STORED]), count=1)

    with playing(script) as conn:
        assert store(conn) == [STORED]
        assert conn.stage is not None
        assert np.array_equal(conn.stage.array[: len(DATA)], np.frombuffer(DATA, np.uint8))


@pytest.mark.parametrize("size", [0, len(DATA) - 1])
def test_what_cannot_be_staged_goes_another_way(size: int) -> None:
    with playing(lambda _: None) as conn:
        assert store(conn, size) is None


def test_a_refusal_is_definite() -> None:
    refusal = OverloadedError("busy")
    with (
        playing(refusing(refusal)) as conn,
        pytest.raises(OverloadedError),
    ):
        store(conn)


def test_a_deadline_at_the_node_says_nothing() -> None:
    late = DeadlineError("late")
    with (
        playing(refusing(late)) as conn,
        pytest.raises(OutcomeUnknownError),
    ):
        store(conn)


def test_a_connection_that_ends_before_the_answer_is_no_reason_to_try_again() -> None:
    with (
        playing(hang_up) as conn,
        pytest.raises(OutcomeUnknownError),
    ):
        store(conn)
