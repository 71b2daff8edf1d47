"""IPC codec: every request and reply round-trips with its value and type."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Mapping, Sequence
from enum import Enum
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

import msgspec
import pytest

from kvorum.core import errors
from kvorum.core.config.tuning import Tuning
from kvorum.core.errors import KvorumError
from kvorum.node.engine.events.base import (
    BlockView,
    Condition,
    Extent,
    Miss,
    Outcome,
    WriteItem,
    WriteReply,
)
from kvorum.node.engine.events.blocks import (
    BeginReadBatch,
    BeginReplica,
    BeginWriteBatch,
    CommitReplica,
    CommitWriteBatch,
    Delete,
    EndRead,
    Lookup,
    LookupReply,
    PartSpan,
    Pin,
    ReadBatch,
    ReplicaGrant,
    Touch,
    WriteBatch,
    WriteSpan,
)
from kvorum.node.engine.events.tiers import Cold
from kvorum.node.ipc.codec import ERROR, Codec, reply_type
from kvorum.node.ipc.messages import NUMBERS, REQUESTS, reply_codec, request_codec
from tests.unit.node.fake_node import OPAQUE, ROOT, SPACE

EXAMPLES = {
    int: 1,
    float: 0.5,
    bool: True,
    str: "text",
    bytes: bytes(range(32)),
    NoneType: None,
    type(OPAQUE): OPAQUE,
    Tuning: Tuning(),
    KvorumError: None,  # errors compare by identity, and have a test of their own
}
EXTENT = Extent(4_096, (5, 6), (7, 2**32 - 1), 3)
REPLIES = [
    (
        BeginReadBatch,
        ReadBatch(1, [PartSpan(0, 5, (5,), b"1234", 2**64 - 1, 0), Miss.EVICTED]),
    ),
    (
        BeginWriteBatch,
        WriteBatch(1, [WriteSpan(0, 5), WriteReply(Outcome.STORED, 2, 3)]),
    ),
    (BeginReplica, ReplicaGrant(1, (EXTENT,))),
    (BeginReplica, Outcome.ALREADY_STORED),
    (BeginReadBatch, ReadBatch(9, [PartSpan(0, 11, (5, 6), b"12345678", 4, 1)])),
    (BeginReadBatch, ReadBatch(0, [Miss.NEVER_STORED, Cold(ROOT, 3)])),
    (BeginWriteBatch, WriteBatch(9, [WriteSpan(0, 11)])),
    (Touch, ((None, Miss.EXPIRED), 17)),
    (Touch, ((), None)),
    (Pin, (None, Miss.EXPIRED)),
    (Delete, (1, 0, 7)),
    (EndRead, None),
    (Lookup, LookupReply(1, (BlockView(None, 1, 2, 3),), None)),
]


def example(kind: Any) -> object:
    """Build a value of type `kind`, with one item per container and the first type of a union."""
    origin, args = get_origin(kind), get_args(kind)
    if kind in EXAMPLES:
        return EXAMPLES[kind]
    if origin in (Union, UnionType):
        return example(args[0])
    if origin in (dict, Mapping):
        return {example(args[0]): example(args[1])}
    if origin is not None:
        build = list if origin in (Sequence, Collection) else origin
        return build(example(item) for item in args if item is not ...)
    if issubclass(kind, Enum):
        return next(iter(kind))
    hints = get_type_hints(kind)
    return kind(**{name: example(hints[name]) for name in inspect.signature(kind).parameters})


@pytest.mark.parametrize("request_class", REQUESTS, ids=lambda one: one.__name__)
def test_every_request_and_reply_survives_a_round_trip(request_class: type) -> None:
    number = NUMBERS[request_class]
    for codec, value in (
        (request_codec(number), example(request_class)),
        (reply_codec(number), example(reply_type(request_class))),
    ):
        assert codec.decode(codec.encode(value)) == value


@pytest.mark.parametrize(("request_class", "reply"), REPLIES)
def test_replies_round_trip_with_their_types(request_class: type, reply: object) -> None:
    shape = Codec(reply_type(request_class))
    assert shape.decode(shape.encode(reply)) == reply
    assert type(shape.decode(shape.encode(reply))) is type(reply)


def test_write_event_round_trips_with_either_checksum_form() -> None:
    for checksums in ((2**32 - 1, 0), b"\0\1\2\3\4\5\6\7"):
        item = WriteItem(ROOT, ROOT, 1, 2, 0, 1, (5, 6), checksums, 2**64 - 1, 2)
        event = BeginWriteBatch(SPACE, OPAQUE.digest(), "writer", Condition.IF_GROUP, [item])
        shape = Codec(BeginWriteBatch)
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
    shape = Codec(reply_type(CommitReplica))
    for got in (ERROR.decode(ERROR.encode(error)), shape.decode(shape.encode(error))):
        assert type(got) is type(error)
        assert (str(got), got.retry_after_s) == (str(error), error.retry_after_s)


def test_error_in_a_list_of_replies_is_decoded_as_an_error() -> None:
    answers = [WriteReply(Outcome.STAGED, 0, 1), errors.QuotaError("full")]
    shape = Codec(reply_type(CommitWriteBatch))
    got = shape.decode(shape.encode(answers))
    assert got[0] == answers[0]
    assert type(got[1]) is errors.QuotaError


@pytest.mark.parametrize("data", [b"", b"\xc1", msgspec.msgpack.encode([99, 1]), b"\x93\1\2\3"])
def test_undecodable_bytes_raise_internal_error(data: bytes) -> None:
    with pytest.raises(errors.InternalError):
        Codec(reply_type(CommitReplica)).decode(data)
