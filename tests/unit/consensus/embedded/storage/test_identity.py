"""Disk identity: created once and verified at every start."""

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


def test_identity_is_created_once_and_reloaded() -> None:
    disk = MemoryDisk(Clock())
    created = establish(disk)
    assert created.incarnation > 0
    assert identity.load_or_create(SETTINGS, disk, random.Random(4)) == created
    state, _, _ = wal.recover(disk, created.owner)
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
def test_foreign_disk_is_refused_with_the_mismatched_field(wrong: dict[str, object]) -> None:
    disk = MemoryDisk(Clock())
    establish(disk)
    with pytest.raises(IdentityError) as caught:
        establish(disk, replace(SETTINGS, **wrong))  # type: ignore[arg-type]
    assert caught.value.field == f"consensus.{next(iter(wrong))}"


def test_voter_order_does_not_affect_identity() -> None:
    disk = MemoryDisk(Clock())
    assert establish(disk) == establish(disk, replace(SETTINGS, voters=("n2", "n0", "n1")))


def test_corruption_of_any_identity_byte_is_detected() -> None:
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


def test_log_without_identity_is_not_treated_as_an_empty_disk() -> None:
    disk = MemoryDisk(Clock())
    establish(disk)
    head = wal.recover(disk, establish(disk).owner)[2]
    first = disk.files[wal.segment_name(1)]
    first += block_of(2, head[1], entry_record(1, 1, b"x"))
    del disk.files[identity.NAME]
    with pytest.raises(IdentityError, match="not empty"):
        establish(disk)


def test_unknown_file_is_not_treated_as_an_empty_disk() -> None:
    disk = MemoryDisk(Clock())
    disk.files["photos"] = bytearray(b"x")
    with pytest.raises(IdentityError, match="photos"):
        establish(disk)


def test_an_identity_without_its_log_is_refused() -> None:
    disk = MemoryDisk(Clock())
    created = establish(disk)
    del disk.files[wal.segment_name(1)]
    with pytest.raises(CorruptLogError):
        wal.recover(disk, created.owner)


def test_bootstrap_can_be_repeated_after_a_crash_at_any_step() -> None:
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
            created = establish(disk)
            assert wal.recover(disk, created.owner)[0].voter_state is VoterState.BOOTSTRAPPING
            steps += 1
        else:
            break
    assert steps >= 9


def test_new_replica_with_rejoin_starts_as_joining() -> None:
    disk = MemoryDisk(Clock())
    created = establish(disk, replace(SETTINGS, rejoin=True))
    assert wal.recover(disk, created.owner)[0].voter_state is VoterState.JOINING


def test_rejoin_setting_applies_to_a_bootstrapping_replica() -> None:
    world = World()
    world.boot("n0")
    world.crash("n0")
    world.boot("n0", rejoin=True)
    assert world.replicas["n0"].wal.voter_state is VoterState.JOINING


def test_rejoin_setting_does_not_affect_a_member() -> None:
    world = World()
    world.boot()
    world.leader()
    world.crash("n0")
    world.boot("n0", rejoin=True)
    assert world.replicas["n0"].wal.voter_state is VoterState.MEMBER
