"""What replicas say to each other, and how it travels: MessagePack of explicit types, bounded.

A frame is an array whose first item is the number of its kind. Whatever isn't exactly one of the
types below is malformed, and costs whoever sent it the connection, never the reader its life.
Every message of the Raft core carries its sender's term, answers too (H5 of docs/consensus.md).
"""

from __future__ import annotations

import enum
from typing import Annotated, Final, TypeAlias

import msgspec

from kvorum.consensus.embedded.settings import (
    BATCH_ENTRIES_MAX,
    COMMAND_BYTES_LIMIT,
    FRAME_BYTES_MAX,
    SNAPSHOT_PIECE_BYTES,
    VOTERS_MAX,
)
from kvorum.core.errors import InvalidArgumentError

Number: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Incarnation: TypeAlias = Annotated[int, msgspec.Meta(gt=0, le=2**63 - 1)]
Name: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
Text: TypeAlias = Annotated[str, msgspec.Meta(max_length=1_024)]
Command: TypeAlias = Annotated[
    bytes, msgspec.Meta(min_length=1, max_length=COMMAND_BYTES_LIMIT + 1)
]
Entry: TypeAlias = tuple[Number, Command]
"""Term and command; the index is that of its place behind `AppendEntries.prev_index`."""


class RejectReason(enum.IntEnum):
    """Why a replica doesn't speak with another one; the numbers are on the wire."""

    VERSION = 1
    CLUSTER = 2
    GROUP = 3
    VOTERS = 4
    NAME = 5
    INCARNATION = 6


class Hello(msgspec.Struct, tag=1, array_like=True, forbid_unknown_fields=True):
    """The first word on a connection: who speaks.

    Attributes:
        readmitted: index of the entry by which the group took this incarnation in; 0 if it was
            born with the group, or isn't taken in yet.
    """

    version: Number
    cluster: Name
    group: Name
    node: Name
    voters: Annotated[tuple[Name, ...], msgspec.Meta(max_length=VOTERS_MAX)]
    incarnation: Incarnation
    readmitted: Number


class Welcome(msgspec.Struct, tag=2, array_like=True, forbid_unknown_fields=True):
    """The peer is who it says, durably noted; `ready` once the speaker takes part itself."""

    ready: bool


class Reject(msgspec.Struct, tag=3, array_like=True, forbid_unknown_fields=True):
    """The last word on a connection: why there is none."""

    reason: RejectReason
    text: Text


class PreVote(msgspec.Struct, tag=4, array_like=True, forbid_unknown_fields=True):
    """Would you elect me in `term` + 1? Nobody's term changes by the question."""

    term: Number
    last_index: Number
    last_term: Number


class PreVoteReply(msgspec.Struct, tag=5, array_like=True, forbid_unknown_fields=True):
    """The answer to a `PreVote` of `request_term`."""

    term: Number
    request_term: Number
    granted: bool


class RequestVote(msgspec.Struct, tag=6, array_like=True, forbid_unknown_fields=True):
    """Elect me in `term`; `transfer` says that the leader itself asked for this election."""

    term: Number
    last_index: Number
    last_term: Number
    transfer: bool


class VoteReply(msgspec.Struct, tag=7, array_like=True, forbid_unknown_fields=True):
    """The answer to a `RequestVote`; a vote is for the speaker's `term`."""

    term: Number
    granted: bool


class AppendEntries(msgspec.Struct, tag=8, array_like=True, forbid_unknown_fields=True):
    """A leader's word: entries behind `prev_index`, or none.

    Attributes:
        seq: rises with every round of a leader, and comes back in the answer.
        prev_index: 0 if the leader only wants to be heard, and claims nothing about the log.
    """

    term: Number
    seq: Number
    commit: Number
    prev_index: Number
    prev_term: Number
    entries: Annotated[list[Entry], msgspec.Meta(max_length=BATCH_ENTRIES_MAX)]


class AppendEntriesReply(msgspec.Struct, tag=9, array_like=True, forbid_unknown_fields=True):
    """The answer to an `AppendEntries`.

    Attributes:
        next_index: with `matches`, all before it is durable here and as the leader has it;
            with `rejected`, where the leader should try next.
    """

    term: Number
    seq: Number
    next_index: Number
    matches: bool
    rejected: bool


class InstallSnapshot(msgspec.Struct, tag=10, array_like=True, forbid_unknown_fields=True):
    """Bytes of the file of the snapshot that ends with entry `index` of `index_term`."""

    term: Number
    index: Number
    index_term: Number
    size_bytes: Number
    offset: Number
    data: Annotated[bytes, msgspec.Meta(max_length=SNAPSHOT_PIECE_BYTES)]


class InstallSnapshotReply(msgspec.Struct, tag=11, array_like=True, forbid_unknown_fields=True):
    """How much of that file is there; from 0 again if it turned out to be damaged."""

    term: Number
    index: Number
    offset: Number


class TimeoutNow(msgspec.Struct, tag=12, array_like=True, forbid_unknown_fields=True):
    """The leader of `term` asks the receiver to stand for election at once."""

    term: Number


RaftMessage: TypeAlias = (
    PreVote
    | PreVoteReply
    | RequestVote
    | VoteReply
    | AppendEntries
    | AppendEntriesReply
    | InstallSnapshot
    | InstallSnapshotReply
    | TimeoutNow
)
Message: TypeAlias = Hello | Welcome | Reject | RaftMessage

_encode: Final = msgspec.msgpack.Encoder().encode
_decoder: Final = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Return the frame of a message."""
    return _encode(message)


def decode(frame: bytes) -> Message:
    """Return the message of a frame.

    Raises:
        InvalidArgumentError: it is too large, or isn't exactly one of the messages.
    """
    if len(frame) > FRAME_BYTES_MAX:
        raise InvalidArgumentError(
            f"a frame of {len(frame)} bytes", field="frame", limit=f"{FRAME_BYTES_MAX} bytes"
        )
    try:
        return _decoder.decode(frame)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise InvalidArgumentError(f"a malformed frame: {error}", field="frame") from error
