"""Role: checks of a request's epoch and incarnation, and slot ownership."""

from __future__ import annotations

import pytest

from kvorum.core import limits
from kvorum.core.errors import (
    ArenaFullError,
    ErrorCode,
    IncarnationError,
    InvalidArgumentError,
    MapMismatchError,
    NamespaceNotFoundError,
)
from kvorum.node.bulk.role import Role, epoch_of, error_frame, shards_of
from kvorum.wire.frames.errors import parse_error
from kvorum.wire.frames.header import HEADER_BYTES

DIGEST = bytes(range(1, 33))


def role(**changes: object) -> Role:
    made = Role("n", "z", 1, 7, DIGEST, shards_of(slot % 3 for slot in range(limits.SLOTS)))
    for name, value in changes.items():
        setattr(made, name, value)
    return made


def test_slots_are_owned_by_their_shard() -> None:
    assert [role().owns(slot) for slot in range(4)] == [False, True, False, False]


def test_epoch_and_incarnation_must_match_or_be_zero() -> None:
    made = role()
    assert made.epoch == 0x0807060504030201
    for epoch, incarnation in ((0, 0), (epoch_of(DIGEST), 7)):
        made.check(epoch, incarnation)
    with pytest.raises(MapMismatchError):
        made.check(1, 0)
    with pytest.raises(IncarnationError):
        made.check(0, 6)
    with pytest.raises(MapMismatchError):
        role(map_digest=b"").check(1, 0)


def test_unsynced_node_reports_a_missing_namespace_as_unavailable() -> None:
    missing, full = NamespaceNotFoundError("no namespace 'n'", field="name"), ArenaFullError("full")
    assert role().client_error(missing) is missing
    unsynced = role(informed=False)
    error = unsynced.client_error(missing)
    assert (error.code, error.field, error.retryable) == (ErrorCode.UNAVAILABLE, "name", True)
    assert unsynced.client_error(full) is full
    frame = bytes(error_frame(unsynced, 5, missing))
    assert parse_error(frame[HEADER_BYTES:]).code == ErrorCode.UNAVAILABLE


def test_every_slot_needs_a_shard() -> None:
    with pytest.raises(InvalidArgumentError):
        Role("n", "z", 0, 1, DIGEST, shards_of([0]))
