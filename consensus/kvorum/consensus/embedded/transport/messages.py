"""Messages between replicas, encoded as MessagePack with explicit, bounded types.

A frame is an array that starts with its type tag. A frame that does not match one of these types
exactly closes the connection. Every Raft message, including responses, carries its sender's term
(H5 in docs/design/consensus.md).
"""

from __future__ import annotations

import enum
from typing import Annotated, Final, TypeAlias

import msgspec

from kvorum.consensus.embedded.settings import (
    BATCH_ENTRIES_MAX,
    FRAME_BYTES_MAX,
    SNAPSHOT_PIECE_BYTES,
)
from kvorum.consensus.settings import COMMAND_BYTES_LIMIT, VOTERS_MAX
from kvorum.core.errors import InvalidArgumentError

Number: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Incarnation: TypeAlias = Annotated[int, msgspec.Meta(gt=0, le=2**63 - 1)]
Name: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
Text: TypeAlias = Annotated[str, msgspec.Meta(max_length=1_024)]
Command: TypeAlias = Annotated[
    bytes, msgspec.Meta(min_length=1, max_length=COMMAND_BYTES_LIMIT + 1)
]
Entry: TypeAlias = tuple[Number, Command]
"""(term, command). Its index follows from its position after `AppendEntries.prev_index`."""


class RejectReason(enum.IntEnum):
    """Why a handshake was rejected. The values are part of the wire format."""

    VERSION = 1
    CLUSTER = 2
    GROUP = 3
    VOTERS = 4
    NAME = 5
    INCARNATION = 6


class Hello(msgspec.Struct, tag=1, array_like=True, forbid_unknown_fields=True):
    """The first message on a connection, which identifies the sender.

    Attributes:
        readmitted: log index of the sender's readmission; 0 for a founder or before readmission.
    """

    version: Number
    cluster: Name
    group: Name
    node: Name
    voters: Annotated[tuple[Name, ...], msgspec.Meta(max_length=VOTERS_MAX)]
    incarnation: Incarnation
    readmitted: Number


class Welcome(msgspec.Struct, tag=2, array_like=True, forbid_unknown_fields=True):
    """Confirms that the peer's incarnation is durably recorded; `ready` if the sender is active."""

    ready: bool


class Reject(msgspec.Struct, tag=3, array_like=True, forbid_unknown_fields=True):
    """Rejects the handshake and ends the connection."""

    reason: RejectReason
    text: Text


class PreVote(msgspec.Struct, tag=4, array_like=True, forbid_unknown_fields=True):
    """Asks whether the receiver would vote for the sender in `term` + 1. Changes no term."""

    term: Number
    last_index: Number
    last_term: Number


class PreVoteReply(msgspec.Struct, tag=5, array_like=True, forbid_unknown_fields=True):
    """The response to a `PreVote` sent in `request_term`."""

    term: Number
    request_term: Number
    granted: bool


class RequestVote(msgspec.Struct, tag=6, array_like=True, forbid_unknown_fields=True):
    """Requests a vote in `term`. `transfer` is set if the leader initiated the election."""

    term: Number
    last_index: Number
    last_term: Number
    transfer: bool


class VoteReply(msgspec.Struct, tag=7, array_like=True, forbid_unknown_fields=True):
    """The response to a `RequestVote`. A granted vote is for the sender's `term`."""

    term: Number
    granted: bool


class AppendEntries(msgspec.Struct, tag=8, array_like=True, forbid_unknown_fields=True):
    """Replicates the entries after `prev_index`, or acts as a heartbeat.

    Attributes:
        seq: is echoed in the response. It increases with every message, except that a periodic
            heartbeat to an idle follower repeats the last one that the follower has confirmed.
        prev_index: 0 for a heartbeat that skips the log consistency check.
    """

    term: Number
    seq: Number
    commit: Number
    prev_index: Number
    prev_term: Number
    entries: Annotated[list[Entry], msgspec.Meta(max_length=BATCH_ENTRIES_MAX)]


class AppendEntriesReply(msgspec.Struct, tag=9, array_like=True, forbid_unknown_fields=True):
    """The response to an `AppendEntries`.

    Attributes:
        next_index: with `matches`, all earlier entries are durable and match the leader's; with
            `rejected`, the index that the leader should try next.
    """

    term: Number
    seq: Number
    next_index: Number
    matches: bool
    rejected: bool


class InstallSnapshot(msgspec.Struct, tag=10, array_like=True, forbid_unknown_fields=True):
    """A piece of the snapshot file that ends at entry `index` of `index_term`."""

    term: Number
    index: Number
    index_term: Number
    size_bytes: Number
    offset: Number
    data: Annotated[bytes, msgspec.Meta(max_length=SNAPSHOT_PIECE_BYTES)]


class InstallSnapshotReply(msgspec.Struct, tag=11, array_like=True, forbid_unknown_fields=True):
    """The offset to send next; 0 to restart after a failed verification."""

    term: Number
    index: Number
    offset: Number


class TimeoutNow(msgspec.Struct, tag=12, array_like=True, forbid_unknown_fields=True):
    """Makes the receiver start an election immediately, for a leadership transfer."""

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
    """Encode a message as a frame."""
    return _encode(message)


def decode(frame: bytes) -> Message:
    """Decode a frame."""
    if len(frame) > FRAME_BYTES_MAX:
        raise InvalidArgumentError(
            f"frame is too large: {len(frame)} bytes",
            field="frame",
            limit=f"{FRAME_BYTES_MAX} bytes",
        )
    try:
        return _decoder.decode(frame)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise InvalidArgumentError(f"malformed frame: {error}", field="frame") from error
