"""Frame encoding: every message round-trips, and malformed frames are rejected."""

from __future__ import annotations

import random

import msgspec
import pytest

from kvorum.consensus.embedded.settings import (
    BATCH_BYTES_MAX,
    BATCH_ENTRIES_MAX,
    FRAME_BYTES_MAX,
    SNAPSHOT_PIECE_BYTES,
)
from kvorum.consensus.embedded.transport import messages
from kvorum.consensus.embedded.transport.messages import Message, decode, encode
from kvorum.core.errors import InvalidArgumentError

EVERY: list[Message] = [
    messages.Hello(1, "c", "g", "n0", ("n0", "n1", "n2"), 9, 7),
    messages.Welcome(ready=True),
    messages.Reject(messages.RejectReason.INCARNATION, "why"),
    messages.PreVote(1, 2, 3),
    messages.PreVoteReply(1, 2, granted=True),
    messages.RequestVote(1, 2, 3, transfer=False),
    messages.VoteReply(1, granted=True),
    messages.AppendEntries(1, 2, 3, 4, 5, [(6, b"\x00x"), (7, b"\x01")]),
    messages.AppendEntriesReply(1, 2, 3, matches=True, rejected=False),
    messages.InstallSnapshot(1, 2, 3, 4, 5, b"data"),
    messages.InstallSnapshotReply(1, 2, 3),
    messages.TimeoutNow(1),
]


@pytest.mark.parametrize("message", EVERY, ids=lambda message: type(message).__name__)
def test_every_message_round_trips(message: Message) -> None:
    assert decode(encode(message)) == message


@pytest.mark.parametrize("message", EVERY, ids=lambda message: type(message).__name__)
def test_truncated_or_padded_frame_is_malformed(message: Message) -> None:
    frame = encode(message)
    for size in range(len(frame)):
        with pytest.raises(InvalidArgumentError):
            decode(frame[:size])
    with pytest.raises(InvalidArgumentError):
        decode(frame + b"\x00")


@pytest.mark.parametrize(
    "parts",
    [
        [0],
        [99, 1],
        ["8", 1],
        [12, -1],
        [12, 2**63],
        [12, 1.0],
        [12, True],
        [12, None],
        [12, 1, 2],
        [2, 1],
        [3, 99, "why"],
        [3, 1, "x" * 2_000],
        [1, 1, "", "g", "n", ["n"], 1],
        [1, 1, "c", "g", "n", ["n"] * 8, 1],
        [1, 1, "c", "g", "n" * 129, ["n"], 1],
        [1, 1, "c", "g", "n", ["n"], 0],
        [8, 1, 2, 3, 4, 5, [[6, b""]]],
        [8, 1, 2, 3, 4, 5, [[6]]],
        [8, 1, 2, 3, 4, 5, [[6, "text"]]],
        [8, 1, 2, 3, 4, 5, [[6, b"x"]] * (BATCH_ENTRIES_MAX + 1)],
        [10, 1, 2, 3, 4, 5, b"x" * (SNAPSHOT_PIECE_BYTES + 1)],
        {"a": 1},
        8,
    ],
    ids=str,
)
def test_frame_with_the_wrong_structure_is_malformed(parts: object) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        decode(msgspec.msgpack.encode(parts))
    assert caught.value.field == "frame"


def test_oversized_frame_is_rejected_before_decoding() -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        decode(b"\xc1" * (FRAME_BYTES_MAX + 1))
    assert caught.value.limit == f"{FRAME_BYTES_MAX} bytes"


def test_a_full_batch_fits_into_a_frame() -> None:
    size = BATCH_BYTES_MAX // BATCH_ENTRIES_MAX
    entries = [(2**63 - 1, b"x" * size)] * BATCH_ENTRIES_MAX
    big = 2**63 - 1
    assert len(encode(messages.AppendEntries(big, big, big, big, big, entries))) <= FRAME_BYTES_MAX


def test_mutated_frames_decode_or_raise_invalid_argument() -> None:
    chance = random.Random(5)
    for _ in range(3_000):
        frame = bytearray(encode(chance.choice(EVERY)))
        for _ in range(chance.randint(1, 4)):
            frame[chance.randrange(len(frame))] = chance.randrange(256)
        try:
            message = decode(bytes(frame))
        except InvalidArgumentError:
            continue
        assert decode(encode(message)) == message


def test_deeply_nested_arrays_are_malformed() -> None:
    with pytest.raises(InvalidArgumentError):
        decode(b"\x91" * 100_000)
