"""Strong-tier stores over shared memory or a bulk call: definite and unknown outcomes.

Method: a scripted peer acts as the node; the transport is a minimal fake.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest

from kvorum.client.transport.bulk.sessions import BulkTransport
from kvorum.client.transport.bulk.strong_put import StrongPut
from kvorum.client.transport.store_messages import PutContext
from kvorum.core.errors import (
    DeadlineError,
    KvorumError,
    OutcomeUnknownError,
    OverloadedError,
    UnauthenticatedError,
    UnavailableError,
)
from kvorum.core.keys import Chain
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2
from kvorum.v1.frames import Frame
from kvorum.wire.connections.shared_memory import SharedMemory
from kvorum.wire.frames.calls import CALLS_FIELD
from kvorum.wire.frames.errors import pack_error
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.writes import PutResult, pack_results
from tests.unit.client.transport.bulk.test_put import area, batch
from tests.unit.wire.connections.peer import NODE, Peer, scripted_connection, timeouts

DATA = b"x" * 5_000
STORED = PutResult(1, None, 2, 5, ("a", "b"), 3)


def store(conn, size=10_000, messages=1, blocks=1):
    """Store blocks; `size` is the staging area's, 0 for none. A call sends them in `messages`."""
    conn.shared = cast("SharedMemory", object())
    conn.stage = area(size) if size else None
    conn.welcome = cast("Any", SimpleNamespace(stage_bytes_max=0))
    conn.handle = lambda *_: 1  # type: ignore[method-assign]
    pool = SimpleNamespace(acquire=lambda *_: conn, takes_calls=True, pause_calls=lambda: None)
    plane = SimpleNamespace(
        stall_s=20.0,
        strong_stall_s=20.0,
        metadata=(),
        strong_pool=lambda _: pool,
        release=lambda *_: None,
        forget=lambda *_: None,
    )

    def offered(*given: Any) -> Any:
        made = batch(DATA)
        made.sent = given[-1]
        return made

    call = SimpleNamespace(
        meta=SimpleNamespace(
            namespace="n", fingerprint_digest=b"d", fingerprint=SimpleNamespace(parts=4)
        ),
        first_block=0,
        batch=offered,
        blocking_open_message=lambda *_: Frame(cache_pb2.PutRequest()),
        payload=lambda *_: [
            Frame(cache_pb2.PutRequest(), memoryview(DATA)) for _ in range(messages)
        ],
    )
    operation = StrongPut(
        cast("BulkTransport", plane),
        Member(NODE, "a", 0, "127.0.0.1:1"),
        cast("PutContext", call),
        timeouts().deadline,
    )
    source: Any = SimpleNamespace(frame_sizes=lambda _: (len(DATA),))
    return operation.run(cast("Chain", None), source, range(blocks))


def refusing(error: KvorumError) -> Callable[[Peer], None]:
    return lambda peer: peer.answer(peer.take(), pack_error(error), opcode=Opcode.ERROR)


def hang_up(peer: Peer) -> None:
    peer.take()
    peer.close()


def test_staged_store_sends_a_commit_without_payload() -> None:
    def script(peer: Peer) -> None:
        request = peer.take()
        assert request[0].opcode == Opcode.COMMIT
        assert not request[2]
        peer.answer(request, pack_results([STORED]), count=1)

    with scripted_connection(script) as conn:
        assert store(conn) == [STORED]
        assert conn.stage is not None
        assert np.array_equal(conn.stage.array[: len(DATA)], np.frombuffer(DATA, np.uint8))


@pytest.mark.parametrize("size", [0, len(DATA) - 1])
def test_store_falls_back_if_the_staging_area_is_missing_or_too_small(size: int) -> None:
    with scripted_connection(lambda _: None) as conn:
        assert store(conn, size) is None


def test_a_refusal_is_definite() -> None:
    refusal = OverloadedError("busy")
    with (
        scripted_connection(refusing(refusal)) as conn,
        pytest.raises(OverloadedError),
    ):
        store(conn)


def test_deadline_error_from_the_node_is_an_unknown_outcome() -> None:
    late = DeadlineError("late")
    with (
        scripted_connection(refusing(late)) as conn,
        pytest.raises(OutcomeUnknownError),
    ):
        store(conn)


def test_disconnect_before_the_response_is_an_unknown_outcome() -> None:
    with (
        scripted_connection(hang_up) as conn,
        pytest.raises(OutcomeUnknownError),
    ):
        store(conn)


def store_by_call(conn, messages=1):
    conn.supports_calls = True
    return store(conn, 0, messages)


def after_two_messages(respond):
    """Return a script that receives the opening and one more message, and then responds."""

    def script(peer):
        opening = peer.take()
        peer.take()
        respond(peer, opening)

    return script


def failing(error):
    body = pack_error(error)
    return after_two_messages(lambda peer, to: peer.answer(to, body, opcode=Opcode.ERROR))


def responding(payload, **fields):
    return after_two_messages(lambda peer, to: peer.answer(to, payload=payload, **fields))


def test_a_call_returns_the_results_and_keeps_its_connection():
    result = cache_pb2.PutResult(outcome=1, tier=2, group=5, zones=("a", "b"), replicas=3)
    response = cache_pb2.PutResponse(results=[result]).SerializeToString()
    with scripted_connection(responding(response, count=1)) as conn:
        assert store_by_call(conn) == [STORED]
        assert conn.open


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(after_two_messages(lambda peer, _: peer.close()), id="closed"),
        pytest.param(failing(DeadlineError("late")), id="deadline"),
        pytest.param(responding(b""), id="no-response"),
        pytest.param(responding(b"\xff", count=1), id="unparsable"),
        pytest.param(responding(b"", count=1), id="no-results"),
        pytest.param(responding(b"", count=1, payload_bytes=1 << 30), id="oversized"),
    ],
)
def test_fully_sent_call_never_falls_back_to_grpc(script):
    with scripted_connection(script) as conn, pytest.raises(OutcomeUnknownError):
        store_by_call(conn)


@pytest.mark.parametrize(
    ("script", "messages"),
    [
        pytest.param(after_two_messages(lambda peer, _: peer.close()), 2, id="closed-early"),
        pytest.param(failing(OverloadedError("busy", field=CALLS_FIELD)), 1, id="not-started"),
        pytest.param(failing(UnauthenticatedError("expired")), 1, id="token-rejected"),
    ],
)
def test_call_without_effect_falls_back_to_grpc(script, messages):
    with scripted_connection(script) as conn:
        assert store_by_call(conn, messages) is None


def test_a_refusal_by_the_handler_is_definite():
    with (
        scripted_connection(failing(OverloadedError("busy"))) as conn,
        pytest.raises(OverloadedError) as found,
    ):
        store_by_call(conn)
    assert found.value.__cause__ is None  # the client follows the causes to their end


@pytest.mark.parametrize(
    ("second", "errors"),
    [
        (hang_up, [OutcomeUnknownError, UnavailableError]),
        (refusing(DeadlineError("late")), [OutcomeUnknownError, UnavailableError]),
        (refusing(OverloadedError("busy")), [OverloadedError, OverloadedError]),
    ],
)
def test_only_a_window_that_was_sent_has_an_unknown_outcome(monkeypatch, second, errors):
    for name in ("SMALL_BYTES_MAX", "_ITEM_BYTES_MIN", "_WINDOW_BYTES"):
        monkeypatch.setattr(f"kvorum.client.transport.bulk.strong_put.{name}", 1)

    def script(peer):
        peer.answer(peer.take(), pack_results([STORED]), count=1)
        second(peer)

    with scripted_connection(script) as conn:
        conn.supports_strong_puts = True
        first, *others = store(conn, blocks=3)
    assert first == STORED
    assert [type(result.error) for result in others] == errors
