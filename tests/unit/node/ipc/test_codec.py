"""Codec: what goes in comes out, of the same type, for every event and reply of the engine."""

from __future__ import annotations

import msgspec
import pytest

from kvorum.core import errors
from kvorum.core.errors import KvorumError
from kvorum.node.engine import events
from kvorum.node.engine.events import Cold, Miss, Outcome, PartSpan, ReadBatch, WriteBatch
from kvorum.node.ipc.codec import ERROR, Codec, reply_type
from kvorum.node.ipc.messages import NUMBERS, REQUESTS, reply_codec, request_codec
from tests.unit.node.stand import OPAQUE, ROOT, SPACE

EXTENT = events.Extent(4_096, (5, 6), (7, 2**32 - 1), 3)
REPLIES = [
    (
        events.BeginReadBatch,
        ReadBatch(1, [PartSpan(0, 5, (5,), b"1234", 2**64 - 1, 0), Miss.EVICTED]),
    ),
    (
        events.BeginWriteBatch,
        events.WriteBatch(1, [events.WriteSpan(0, 5), events.WriteReply(Outcome.STORED, 2, 3)]),
    ),
    (events.BeginReplica, events.ReplicaGrant(1, (EXTENT,))),
    (events.BeginReplica, Outcome.ALREADY_STORED),
    (events.BeginReadBatch, ReadBatch(9, [PartSpan(0, 11, (5, 6), b"12345678", 4, 1)])),
    (events.BeginReadBatch, ReadBatch(0, [Miss.NEVER_STORED, Cold(ROOT, 3)])),
    (events.BeginWriteBatch, WriteBatch(9, [events.WriteSpan(0, 11)])),
    (events.Touch, ((None, Miss.EXPIRED), 17)),
    (events.Touch, ((), None)),
    (events.Pin, (None, Miss.EXPIRED)),
    (events.Delete, (1, 0, 7)),
    (events.EndRead, None),
    (events.Lookup, events.LookupReply(1, (events.BlockView(None, 1, 2, 3),), None)),
]


@pytest.mark.parametrize("request_class", REQUESTS, ids=lambda one: one.__name__)
def test_every_request_and_reply_can_travel(request_class: type) -> None:
    request_codec(NUMBERS[request_class])
    reply_codec(NUMBERS[request_class])


@pytest.mark.parametrize(("request_class", "reply"), REPLIES)
def test_replies_come_out_as_they_went_in(request_class: type, reply: object) -> None:
    shape = Codec(reply_type(request_class))
    assert shape.decode(shape.encode(reply)) == reply
    assert type(shape.decode(shape.encode(reply))) is type(reply)


def test_an_event_comes_out_as_it_went_in() -> None:
    for checksums in ((2**32 - 1, 0), b"\0\1\2\3\4\5\6\7"):
        item = events.WriteItem(ROOT, ROOT, 1, 2, 0, 1, (5, 6), checksums, 2**64 - 1, 2)
        event = events.BeginWriteBatch(
            SPACE, OPAQUE.digest(), "writer", events.Condition.IF_GROUP, [item]
        )
        shape = Codec(events.BeginWriteBatch)
        assert shape.decode(shape.encode(event)) == event


@pytest.mark.parametrize(
    "error",
    [
        errors.ArenaFullError("full", field="memory", limit="1 byte", retry_after_s=0.5),
        errors.InternalError("defect"),
        errors.NamespaceNotFoundError("none", field="namespace.name"),
    ],
)
def test_an_error_keeps_its_class_and_fields(error: KvorumError) -> None:
    shape = Codec(reply_type(events.CommitReplica))
    for got in (ERROR.decode(ERROR.encode(error)), shape.decode(shape.encode(error))):
        assert type(got) is type(error)
        assert (str(got), got.retry_after_s) == (str(error), error.retry_after_s)


def test_an_error_beside_answers_is_told_from_them() -> None:
    answers = [events.WriteReply(Outcome.STAGED, 0, 1), errors.QuotaError("full")]
    shape = Codec(reply_type(events.CommitWriteBatch))
    got = shape.decode(shape.encode(answers))
    assert got[0] == answers[0]
    assert type(got[1]) is errors.QuotaError


@pytest.mark.parametrize("data", [b"", b"\xc1", msgspec.msgpack.encode([99, 1]), b"\x93\1\2\3"])
def test_what_is_no_value_of_the_type_is_a_typed_error(data: bytes) -> None:
    with pytest.raises(errors.InternalError):
        Codec(reply_type(events.CommitReplica)).decode(data)
