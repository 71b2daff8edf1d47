"""The write-ahead log: crash recovery and corruption detection."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvorum.consensus.embedded.ports import Append, DiskError, Sync
from kvorum.consensus.embedded.storage import wal, wal_format
from kvorum.consensus.embedded.storage.wal_format import Admission, ReplayState, VoterState
from kvorum.consensus.errors import (
    CorruptLogError,
    DiskFailedError,
    DiskFullError,
    IdentityError,
)
from tests.unit.consensus.embedded.world import Clock, MemoryDisk

OWNER = wal.WalOwner("c", "g", "n0", 42)


class Rig:
    """A log on a memory disk."""

    def __init__(self, segment_bytes: int = 1 << 20) -> None:
        self.clock = Clock()
        self.disk = MemoryDisk(self.clock)
        self.segment_bytes = segment_bytes
        self.failures: list[DiskError] = []
        self.advances = 0
        wal.create(self.disk, OWNER, VoterState.MEMBER, 7)
        self.open()

    def open(self) -> None:
        self.state, files, tail = wal.recover(self.disk, OWNER)
        self.wal = wal.Wal(
            self.disk,
            OWNER,
            self.state,
            files,
            tail=tail,
            segment_bytes=self.segment_bytes,
            new_salt=lambda: 9,
            on_durable=self.advanced,
            on_failure=self.failures.append,
        )

    def advanced(self) -> None:
        self.advances += 1

    def write(self, *indexes: int, term: int = 1) -> None:
        for index in indexes:
            self.wal.append_entry(index, term, b"command %d" % index)
        self.wal.flush()
        self.settle()

    def settle(self) -> None:
        self.clock.run(self.clock.time_s + 1.0)

    def crash(self, *, keep_unsynced: bool = False) -> None:
        self.wal.stop()
        self.disk.crash(keep_unsynced=keep_unsynced)

    def indexes(self) -> list[int]:
        return [index for _, index, _ in self.state.entries]

    def last(self) -> bytearray:
        """The bytes of the last segment."""
        return self.disk.files[[name for name in self.disk.names() if "log-" in name][-1]]


def test_all_record_types_are_recovered() -> None:
    rig = Rig()
    rig.write(1, 2, 3)
    rig.wal.record_ballot(5, "n2")
    rig.wal.record_admission("n1", Admission(99, 5))
    rig.wal.record_voter_state(VoterState.JOINING)
    rig.wal.record_commit(2)
    rig.wal.truncate(3)
    rig.write(3, 4, term=5)
    rig.crash()
    rig.open()
    assert rig.state.entries == [
        (b"command 1", 1, 1),
        (b"command 2", 2, 1),
        (b"command 3", 3, 5),
        (b"command 4", 4, 5),
    ]
    assert (rig.state.term, rig.state.vote, rig.state.commit) == (5, "n2", 2)
    assert (rig.state.admissions, rig.state.voter_state) == (
        {"n1": Admission(99, 5)},
        VoterState.JOINING,
    )


def test_reset_discards_earlier_entries() -> None:
    rig = Rig()
    rig.write(1, 2, 3)
    rig.wal.reset(10, 4)
    rig.write(11, term=4)
    rig.crash()
    rig.open()
    assert rig.state.entries == [(b"", 10, 4), (b"command 11", 11, 4)]


def test_many_records_share_one_sync() -> None:
    rig = Rig()
    before = rig.disk.syncs
    rig.write(1)
    for index in range(2, 200):
        rig.wal.append_entry(index, 1, b"x")
        rig.wal.flush()
    rig.settle()
    assert rig.disk.syncs - before == 3
    assert rig.wal.durable == rig.wal.appended == 199
    assert rig.wal.durable_index == 199


def test_nothing_counts_as_durable_before_its_sync() -> None:
    rig = Rig()
    rig.disk.sync_s = 1.0
    rig.wal.append_entry(1, 1, b"x")
    rig.wal.flush()
    rig.wal.append_entry(2, 1, b"x")
    rig.clock.run(rig.clock.time_s + 0.9)
    assert (rig.wal.durable, rig.wal.durable_index, rig.advances) == (0, 0, 0)
    rig.clock.run(rig.clock.time_s + 0.2)
    assert (rig.wal.durable, rig.wal.durable_index, rig.advances) == (1, 1, 1)
    rig.clock.run(rig.clock.time_s + 1.0)
    assert (rig.wal.durable, rig.wal.durable_index) == (2, 2)


def test_entries_truncated_during_a_write_are_not_durable() -> None:
    rig = Rig()
    rig.write(1)
    rig.disk.sync_s = 1.0
    rig.wal.append_entry(2, 1, b"x")
    rig.wal.append_entry(3, 1, b"x")
    rig.wal.flush()
    rig.wal.truncate(2)
    rig.wal.append_entry(2, 2, b"y")
    rig.clock.run(rig.clock.time_s + 1.0)
    assert rig.wal.durable_index == 1
    rig.clock.run(rig.clock.time_s + 1.0)
    assert rig.wal.durable_index == 2


@pytest.mark.parametrize("keep", range(0, 60, 7))
def test_recovery_truncates_only_the_torn_last_block(keep: int) -> None:
    rig = Rig()
    rig.write(1, 2)
    whole = len(rig.last())
    rig.write(3, 4)
    data = rig.last()
    del data[min(len(data) - 1, whole + keep) :]
    rig.crash(keep_unsynced=True)
    rig.open()
    assert rig.indexes() == [1, 2]
    assert len(rig.last()) == whole
    rig.write(3, term=9)
    rig.crash()
    rig.open()
    assert rig.state.entries[-1] == (b"command 3", 3, 9)


def test_trailing_garbage_or_zeros_are_truncated() -> None:
    for rubbish in (b"\x00" * 500, b"KVLB" * 100, b"\xff" * 33):
        rig = Rig()
        rig.write(1, 2)
        rig.last().extend(rubbish)
        rig.crash(keep_unsynced=True)
        rig.open()
        assert rig.indexes() == [1, 2]


def test_recovery_syncs_unsynced_blocks() -> None:
    rig = Rig()
    rig.write(1)
    rig.disk.files[wal.segment_name(1)].extend(
        wal_format.block(3, 7, wal_format.entry_record(2, 1, b"unsynced"))
    )
    rig.crash(keep_unsynced=True)
    rig.open()
    assert rig.indexes() == [1, 2]
    rig.crash()
    rig.open()
    assert rig.indexes() == [1, 2]


def test_a_vote_that_is_recovered_after_a_failed_sync_is_durable() -> None:
    rig = Rig()
    rig.disk.fail[Sync] = DiskFailedError("input/output error")
    rig.wal.record_ballot(5, "n2")
    rig.write()
    assert rig.failures
    rig.wal.stop()
    rig.open()  # a restart of the process, which keeps the page cache
    assert (rig.state.term, rig.state.vote) == (5, "n2")
    rig.crash()
    rig.open()
    assert (rig.state.term, rig.state.vote) == (5, "n2")


def test_corruption_of_any_byte_of_an_acknowledged_block_is_detected() -> None:
    rig = Rig()
    rig.write(1)
    begin = len(rig.last())
    rig.write(2)
    end = len(rig.last())
    rig.write(3)
    for at in range(begin, end):
        rig.last()[at] ^= 0x10
        with pytest.raises(CorruptLogError, match="acknowledged entries are lost"):
            rig.open()
        rig.last()[at] ^= 0x10
    rig.open()
    assert rig.indexes() == [1, 2, 3]


def test_forged_block_in_a_command_does_not_make_a_torn_write_look_corrupt() -> None:
    rig = Rig()
    rig.write(1)
    forged = wal_format.block(99, 0, wal_format.entry_record(50, 1, b"forged"))
    rig.wal.append_entry(2, 1, forged * 3)
    rig.wal.flush()
    rig.settle()
    del rig.last()[-10:]
    rig.crash(keep_unsynced=True)
    rig.open()
    assert rig.indexes() == [1]


def full_segments() -> Rig:
    rig = Rig(segment_bytes=400)
    for index in range(1, 41):
        rig.write(index)
    assert len(rig.disk.names()) > 3
    return rig


def test_compaction_deletes_old_segments() -> None:
    rig = full_segments()
    before = rig.wal.size_bytes
    assert before == sum(len(data) for data in rig.disk.files.values())
    rig.wal.compact(30)
    rig.settle()
    assert rig.wal.size_bytes == sum(len(d) for d in rig.disk.files.values()) < before
    rig.crash()
    rig.open()
    assert rig.indexes()[0] <= 30
    assert rig.indexes()[-1] == 40
    assert rig.wal.size_bytes == sum(len(data) for data in rig.disk.files.values())


def test_ballot_admissions_and_voter_state_survive_compaction() -> None:
    rig = Rig(segment_bytes=400)
    rig.wal.record_ballot(5, "n2")
    rig.wal.record_admission("n1", Admission(99, 5))
    rig.wal.record_voter_state(VoterState.JOINING)
    for index in range(1, 41):
        rig.write(index, term=5)
    rig.wal.compact(40)
    rig.settle()
    rig.crash()
    rig.open()
    assert (rig.state.term, rig.state.vote) == (5, "n2")
    assert (rig.state.admissions, rig.state.voter_state) == (
        {"n1": Admission(99, 5)},
        VoterState.JOINING,
    )


def test_segment_header_holds_no_state_from_its_torn_first_block() -> None:
    rig = Rig(segment_bytes=400)
    rig.wal.record_ballot(1, "n1")
    rig.wal.record_voter_state(VoterState.JOINING)
    rig.write(*range(1, 16))
    rig.wal.truncate(12)
    for index in range(12, 31):
        rig.wal.append_entry(index, 2, b"another leader's")
    rig.wal.record_ballot(2, "n2")
    rig.wal.record_commit(30)
    rig.wal.record_voter_state(VoterState.MEMBER)
    rig.wal.flush()
    rig.settle()
    last = rig.last()
    head = wal_format.read_header(memoryview(bytes(last)))
    assert head is not None
    del last[head[2] + 40 :]
    rig.crash(keep_unsynced=True)
    rig.open()
    assert rig.indexes() == list(range(1, 16))
    assert (rig.state.commit, rig.state.voter_state) == (0, VoterState.JOINING)
    assert (rig.state.term, rig.state.vote) == (1, "n1")


def test_truncated_segment_with_a_successor_is_refused() -> None:
    rig = full_segments()
    name = rig.disk.names()[1]
    del rig.disk.files[name][-5:]
    with pytest.raises(CorruptLogError):
        rig.open()


@pytest.mark.parametrize("which", [0, 1, -1])
def test_corrupt_segment_header_is_refused(which: int) -> None:
    rig = full_segments()
    rig.disk.files[rig.disk.names()[which]][30] ^= 1
    with pytest.raises(CorruptLogError, match="valid header"):
        rig.open()


def test_gap_between_segments_is_refused() -> None:
    rig = full_segments()
    del rig.disk.files[rig.disk.names()[1]]
    with pytest.raises(CorruptLogError, match="gap"):
        rig.open()


def test_missing_log_is_refused() -> None:
    rig = full_segments()
    rig.disk.files.clear()
    with pytest.raises(CorruptLogError, match="log is missing"):
        rig.open()


def test_a_segment_of_another_log_is_refused() -> None:
    rig = full_segments()
    for owner in (
        wal.WalOwner("other", "g", "n0", 42),
        wal.WalOwner("c", "other", "n0", 42),
        wal.WalOwner("c", "g", "n1", 42),
        wal.WalOwner("c", "g", "n0", 43),
    ):
        with pytest.raises(IdentityError):
            wal.recover(rig.disk, owner)
    names = rig.disk.names()
    files = rig.disk.files
    files[names[0]], files[names[1]] = files[names[1]], files[names[0]]
    with pytest.raises(IdentityError):
        rig.open()


def test_malformed_segment_name_is_refused() -> None:
    rig = Rig()
    rig.disk.files["log-1.wal"] = bytearray()
    with pytest.raises(CorruptLogError):
        rig.open()


def test_partially_created_segment_is_removed() -> None:
    rig = full_segments()
    rig.disk.files[wal.SCRATCH] = bytearray(b"half a head")
    rig.crash()
    rig.open()
    assert wal.SCRATCH not in rig.disk.names()
    assert rig.indexes()[-1] == 40


@pytest.mark.parametrize("error", [DiskFailedError("EIO"), DiskFullError("ENOSPC")])
@pytest.mark.parametrize("at", [Append, Sync])
def test_failed_write_is_reported_once_and_stops_further_writes(
    error: DiskError, at: Callable[..., object]
) -> None:
    rig = Rig()
    rig.write(1)
    rig.disk.fail[at] = error  # type: ignore[index]
    rig.write(2)
    before = {name: bytes(data) for name, data in rig.disk.files.items()}
    rig.write(3)
    assert rig.failures == [error]
    assert rig.wal.durable_index == 1
    assert {name: bytes(data) for name, data in rig.disk.files.items()} == before
    rig.crash()
    rig.open()
    assert rig.indexes() == [1]


def test_undecodable_record_is_refused() -> None:
    rig = Rig()
    rig.write(1)
    for body in (
        wal_format.entry_record(9, 1, b"not the next"),
        b"\x63\x00\x00\x00\x00",
        b"\x02\xff\x00\x00\x00",
        wal_format.index_record(wal_format.RecordKind.COMMIT, 1)[:-1],
    ):
        copy = Rig()
        copy.write(1)
        copy.last().extend(wal_format.block(3, 7, body))
        with pytest.raises(CorruptLogError, match="cannot decode"):
            copy.open()
    assert isinstance(rig.state, ReplayState)
