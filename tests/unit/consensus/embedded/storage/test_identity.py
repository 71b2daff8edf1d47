"""Whose disk it is: born once, checked at every start."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.embedded.storage import identity, wal
from kvorum.consensus.embedded.storage.wal_format import VoterState, entry_record
from kvorum.consensus.embedded.storage.wal_format import block as block_of
from kvorum.consensus.errors import CorruptLogError, IdentityError
from tests.unit.consensus.embedded.world import Clock, MemoryDisk, World

SETTINGS = EmbeddedSettings("c", "g", "n0", ("n0", "n1", "n2"))


def establish(disk: MemoryDisk, settings: EmbeddedSettings = SETTINGS) -> identity.Identity:
    return identity.load_or_create(settings, disk, random.Random(3))


def test_a_replica_is_born_once() -> None:
    disk = MemoryDisk(Clock())
    born = establish(disk)
    assert born.incarnation > 0
    assert identity.load_or_create(SETTINGS, disk, random.Random(4)) == born
    state, _, _ = wal.recover(disk, born.owner)
    assert state.voter_state is VoterState.BOOTSTRAPPING


@pytest.mark.parametrize(
    "wrong",
    [
        {"cluster": "other"},
        {"group": "other"},
        {"node": "n1"},
        {"voters": ("n0", "n1", "n3")},
        {"voters": ("n0",)},
    ],
)
def test_another_one_s_disk_is_refused_by_what_differs(wrong: dict[str, object]) -> None:
    disk = MemoryDisk(Clock())
    establish(disk)
    with pytest.raises(IdentityError) as caught:
        establish(disk, replace(SETTINGS, **wrong))  # type: ignore[arg-type]
    assert caught.value.field == f"consensus.{next(iter(wrong))}"


def test_the_order_of_voters_is_no_difference() -> None:
    disk = MemoryDisk(Clock())
    assert establish(disk) == establish(disk, replace(SETTINGS, voters=("n2", "n0", "n1")))


def test_a_damaged_identity_is_refused_whichever_byte_it_is() -> None:
    disk = MemoryDisk(Clock())
    establish(disk)
    for at in range(len(disk.files[identity.NAME])):
        disk.files[identity.NAME][at] ^= 4
        with pytest.raises(IdentityError):
            establish(disk)
        disk.files[identity.NAME][at] ^= 4
    disk.files[identity.NAME] += b"x"
    with pytest.raises(IdentityError):
        establish(disk)


def test_a_log_without_its_identity_is_not_taken_for_an_empty_disk() -> None:
    disk = MemoryDisk(Clock())
    establish(disk)
    head = wal.recover(disk, establish(disk).owner)[2]
    first = disk.files[wal.segment_name(1)]
    first += block_of(2, head[1], entry_record(1, 1, b"x"))
    del disk.files[identity.NAME]
    with pytest.raises(IdentityError, match="not empty"):
        establish(disk)


def test_a_strange_file_is_not_taken_for_an_empty_disk() -> None:
    disk = MemoryDisk(Clock())
    disk.files["photos"] = bytearray(b"x")
    with pytest.raises(IdentityError, match="photos"):
        establish(disk)


def test_an_identity_without_its_log_is_refused() -> None:
    disk = MemoryDisk(Clock())
    born = establish(disk)
    del disk.files[wal.segment_name(1)]
    with pytest.raises(CorruptLogError):
        wal.recover(disk, born.owner)


def test_a_crash_at_any_step_of_a_birth_leaves_a_disk_that_can_be_born_on() -> None:
    class StopError(Exception):
        pass

    steps = 0
    while True:
        disk = MemoryDisk(Clock())
        left = steps
        act = disk._do

        def stop(operation: object, act: object = act) -> None:
            nonlocal left
            if left == 0:
                raise StopError
            left -= 1
            act(operation)  # type: ignore[operator]

        disk._do = stop  # type: ignore[method-assign]
        try:
            establish(disk)
        except StopError:
            disk._do = act  # type: ignore[method-assign]
            disk.crash(keep_unsynced=steps % 2 == 0)
            born = establish(disk)
            assert wal.recover(disk, born.owner)[0].voter_state is VoterState.BOOTSTRAPPING
            steps += 1
        else:
            break
    assert steps >= 9


def test_a_replica_that_is_born_to_rejoin_has_no_vote() -> None:
    disk = MemoryDisk(Clock())
    born = establish(disk, replace(SETTINGS, rejoin=True))
    assert wal.recover(disk, born.owner)[0].voter_state is VoterState.JOINING


def test_a_newborn_may_still_be_told_to_rejoin() -> None:
    world = World()
    world.boot("n0")
    world.crash("n0")
    world.boot("n0", rejoin=True)
    assert world.replicas["n0"].wal.voter_state is VoterState.JOINING


def test_a_member_is_not_made_to_rejoin_by_a_setting() -> None:
    world = World()
    world.boot()
    world.leader()
    world.crash("n0")
    world.boot("n0", rejoin=True)
    assert world.replicas["n0"].wal.voter_state is VoterState.MEMBER
