"""H4: a log and a snapshot that a crash left at different points."""

from __future__ import annotations

import gc
from pathlib import Path

import pytest

from kvorum.consensus.embedded.ports import Append as Write
from kvorum.consensus.embedded.settings import FORMAT_VERSION
from kvorum.consensus.embedded.snapshots import Snapshot, align_log, find_latest
from kvorum.consensus.embedded.transport.messages import (
    AppendEntries,
    InstallSnapshot,
    InstallSnapshotReply,
)
from kvorum.consensus.errors import CorruptLogError, DiskFullError
from tests.unit.consensus.embedded.rig import Rig
from tests.unit.consensus.embedded.stock import Stock
from tests.unit.consensus.embedded.test_snapshots import snapshot_of
from tests.unit.consensus.embedded.world import Clock, MemoryDisk

SNAPSHOT = Snapshot(5, 2, 100)


def entries(*pairs: tuple[int, int]) -> list[tuple[bytes, int, int]]:
    return [(b"\x00x", index, term) for index, term in pairs]


# The stock journal leaves a file to the garbage collector, which has to find it in this test.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_h4_stock_clears_log_entries_after_its_snapshot(tmp_path: Path) -> None:
    stock = Stock(0, tmp_path)
    stock.campaign()
    for number in range(50):
        stock.put(f"a{number}")
    for _ in range(3):
        stock.doTick()
    stock.forceLogCompaction()
    stock.doTick()
    for number in range(50):
        stock.put(f"b{number}")
    stock._checkCommandsToApply()  # in the journal, and killed before the next tick
    last = stock.log[-1][1]
    stock.close()
    again = Stock(0, tmp_path)
    again.doTick()
    assert again.log[-1][1] < last
    again.close()
    del stock, again
    gc.collect()


def test_h4_entries_after_the_snapshot_are_kept() -> None:
    log = entries((3, 1), (4, 2), (5, 2), (6, 2), (7, 3))
    assert align_log(log, SNAPSHOT) == (log, False)


def test_h4_log_that_ends_before_the_snapshot_is_reset() -> None:
    assert align_log(entries((3, 1), (4, 2)), SNAPSHOT) == ([(b"", 5, 2)], True)
    assert align_log([], SNAPSHOT) == ([(b"", 5, 2)], True)


def test_h4_log_that_conflicts_with_the_snapshot_is_reset() -> None:
    assert align_log(entries((4, 1), (5, 1), (6, 1)), SNAPSHOT) == ([(b"", 5, 2)], True)


def test_log_that_starts_right_after_the_snapshot_gets_a_base_entry() -> None:
    log = entries((6, 2), (7, 2))
    assert align_log(log, SNAPSHOT) == ([(b"", 5, 2), *log], False)


def test_a_gap_between_snapshot_and_log_is_refused() -> None:
    with pytest.raises(CorruptLogError, match="starts at entry 7"):
        align_log(entries((7, 2)), SNAPSHOT)
    with pytest.raises(CorruptLogError, match="no snapshot"):
        align_log(entries((2, 1)), Snapshot())


def test_log_without_a_snapshot_is_unchanged() -> None:
    log = entries((1, 0), (2, 1))
    assert align_log(log, Snapshot()) == (log, False)
    assert align_log([], Snapshot()) == ([], False)


def test_find_latest_keeps_the_newest_snapshot_and_removes_partial_files() -> None:
    disk = MemoryDisk(Clock())
    for index, term in ((5, 2), (90, 1), (17, 3)):
        disk.files[Snapshot(index, term).name] = bytearray(index)
    disk.files["snapshot.tmp"] = disk.files["received.tmp"] = bytearray(b"half")
    disk.files["snapshot-5-2.snap"] = bytearray(b"somebody else's")
    assert find_latest(disk) == Snapshot(90, 1, 90)
    assert disk.names() == [Snapshot(90, 1).name, "snapshot-5-2.snap"]


def test_full_disk_while_receiving_a_snapshot_restarts_the_transfer() -> None:
    rig = Rig()
    data = snapshot_of(60, 1, {"a": "1"})
    rig.append("n1", 1, (1, 0))
    rig.disk.fail[Write] = DiskFullError("full")
    rig.receive("n1", InstallSnapshot(1, 60, 1, len(data), 0, data))
    rig.settle(1.5)
    (reply,) = rig.take(InstallSnapshotReply)
    assert isinstance(reply, InstallSnapshotReply)
    assert (reply.offset, rig.replica.halted) == (0, "")
    rig.receive("n1", InstallSnapshot(1, 60, 1, len(data), 0, data))
    rig.settle(0.5)
    assert rig.machine.values == {"a": "1"}


def test_out_of_order_chunks_are_requested_again() -> None:
    rig = Rig()
    data = snapshot_of(60, 1, {"a": "1"})
    rig.append("n1", 1, (1, 0))
    rig.receive("n1", InstallSnapshot(1, 60, 1, len(data), 10, data[10:]))
    (reply,) = rig.take(InstallSnapshotReply)
    assert isinstance(reply, InstallSnapshotReply)
    assert reply.offset == 0
    for offset in (0, 20, 20, 10):  # duplicate or out-of-order chunks are ignored
        rig.receive("n1", InstallSnapshot(1, 60, 1, len(data), offset, data[offset : offset + 20]))
        rig.settle()
    rig.take(InstallSnapshotReply)
    rig.receive("n1", InstallSnapshot(1, 60, 1, len(data), 40, data[40:]))
    rig.settle(0.5)
    (last,) = rig.take(InstallSnapshotReply)
    assert isinstance(last, InstallSnapshotReply)
    assert last.offset == len(data)
    assert (rig.machine.values, rig.replica.raft.applied_index) == ({"a": "1"}, 60)


def test_chunks_from_different_leaders_are_not_mixed() -> None:
    rig = Rig()
    data = snapshot_of(60, 1, {"a": "1"})
    rig.append("n1", 1, (1, 0))
    rig.receive("n1", InstallSnapshot(1, 60, 1, len(data), 0, data[:20]))
    rig.take(InstallSnapshotReply)
    rig.receive("n2", InstallSnapshot(2, 60, 1, len(data), 20, data[20:]))
    (reply,) = rig.take(InstallSnapshotReply)
    assert isinstance(reply, InstallSnapshotReply)
    assert reply.offset == 0
    assert rig.machine.values == {}


def test_oversized_snapshot_closes_the_connection() -> None:
    rig = Rig(snapshot_bytes_max=100)
    rig.append("n1", 1, (1, 0))
    rig.receive("n1", InstallSnapshot(1, 60, 1, 10**12, 0, b"x" * 101))
    rig.settle()
    assert not rig.replica.status().peers["n1"].connected
    assert not rig.replica.halted


def test_entries_applied_during_verification_supersede_the_snapshot() -> None:
    rig = Rig()
    data = snapshot_of(3, 1, {"a": "snapshot"})
    rig.append("n1", 1, (1, 0))
    rig.disk.sync_s = 0.1
    rig.receive("n1", InstallSnapshot(1, 3, 1, len(data), 0, data))
    sent = [(1, b"\x00a=1"), (1, b"\x00b=2"), (1, b"\x00c=3")]
    rig.receive("n1", AppendEntries(1, 9, 4, 1, 0, sent))
    rig.settle(1.0)
    assert rig.machine.values == {"a": "1", "b": "2", "c": "3"}
    assert rig.replica.raft.applied_index == 4
    assert "received.tmp" not in rig.disk.names()


def test_a_snapshot_of_a_later_format_halts() -> None:
    rig = Rig()
    data = bytearray(snapshot_of(60, 1, {"a": "1"}, version=FORMAT_VERSION + 1))
    rig.append("n1", 1, (1, 0))
    rig.receive("n1", InstallSnapshot(1, 60, 1, len(data), 0, bytes(data)))
    rig.settle(0.5)
    assert f"format {FORMAT_VERSION + 1}" in rig.replica.halted
    assert rig.machine.values == {}
