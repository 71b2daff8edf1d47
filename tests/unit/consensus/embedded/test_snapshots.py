"""H3, H4: background snapshots, and their transfer to lagging followers."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import pytest

from kvorum.consensus.embedded.ports import Append, Sync
from kvorum.consensus.embedded.settings import FORMAT_VERSION
from kvorum.consensus.embedded.storage import snapshot_format
from kvorum.consensus.embedded.transport.messages import (
    AppendEntriesReply,
    InstallSnapshot,
    InstallSnapshotReply,
)
from kvorum.consensus.errors import CorruptSnapshotError, DiskFailedError, DiskFullError
from kvorum.consensus.interface import AppliedThrough
from tests.unit.consensus.embedded.rig import Rig
from tests.unit.consensus.embedded.stock import Stock
from tests.unit.consensus.embedded.world import World

SMALL: dict[str, object] = {"snapshot_entries": 50, "keep_entries": 5, "segment_bytes": 600}


def commands(count: int, start: int = 0) -> list[str]:
    return [f"k{number}={number}" for number in range(start, start + count)]


def test_compaction_bounds_the_log_without_losing_state() -> None:
    world = World(settings=SMALL)
    world.boot()
    leader = world.leader()
    for start in range(0, 400, 40):
        world.write(leader, *commands(40, start))
    world.run(1.0)
    for name, replica in world.replicas.items():
        status = replica.status()
        assert status.snapshot_index > 300
        assert status.log_bytes < 6_000
        assert len([n for n in world.disks[name].names() if n.endswith(".snap")]) == 1
    world.crash()
    world.boot()
    leader = world.leader()
    world.write(leader, "last=1")
    world.run(1.0)
    for machine in world.machines.values():
        assert len(machine.values) == 401


def test_a_replica_that_lags_behind_the_log_gets_a_snapshot() -> None:
    world = World(settings=SMALL)
    world.boot()
    leader = world.leader()
    lagging = next(name for name in world.names if name != leader)
    world.isolate(lagging)
    for start in range(0, 200, 40):
        world.write(leader, *commands(40, start))
    world.heal()
    world.run(2.0)
    assert world.machines[lagging].values == world.machines[leader].values
    assert any(isinstance(e, AppliedThrough) and e.restored for e in world.events[lagging])
    world.write(leader, "last=1")
    world.run(0.5)
    assert world.machines[lagging].values["last"] == "1"
    world.crash(lagging)
    world.boot(lagging)
    world.run(2.0)
    assert world.machines[lagging].values == world.machines[leader].values


def test_multi_chunk_snapshot_arrives_intact() -> None:
    world = World(settings=SMALL | {"command_bytes_max": 100_000})
    world.boot()
    leader = world.leader()
    lagging = next(name for name in world.names if name != leader)
    world.isolate(lagging)
    for number in range(60):
        world.write(leader, f"k{number}={'x' * 20_000}")
    assert world.replicas[leader].raft.snapshots.latest.size_bytes > 900_000
    world.heal()
    world.run(3.0)
    assert world.machines[lagging].values == world.machines[leader].values
    pieces = [frame for source, target, frame in world.sent if target == lagging]
    assert max(len(frame) for frame in pieces) < 300_000


def test_interrupted_transfer_completes_after_reconnect() -> None:
    world = World(settings=SMALL | {"command_bytes_max": 100_000})
    world.boot()
    leader = world.leader()
    lagging = next(name for name in world.names if name != leader)
    world.isolate(lagging)
    for number in range(60):
        world.write(leader, f"k{number}={'x' * 20_000}")
    world.heal()
    world.run(0.004)
    world.isolate(lagging)
    world.run(0.1)
    world.heal()
    world.run(5.0)
    assert world.machines[lagging].values == world.machines[leader].values


def test_h3_stock_installs_an_older_snapshot_and_loses_later_entries() -> None:
    leader, follower = Stock(0), Stock()
    leader.campaign()
    leader.put("old")
    leader.doTick()
    entries = leader.log[1:]
    leader.forceLogCompaction()
    leader.doTick()
    dump = leader._SyncObj__serializer._Serializer__inMemorySerializedData
    leader.put("new")
    leader.doTick()
    entries.append(leader.log[-1])
    append = {"type": "append_entries", "term": 1, "commit_index": entries[-1][1]}
    follower.receive("p1", **append, prevLogIdx=1, prevLogTerm=0, entries=entries)
    follower.doTick()
    assert (follower.values, follower.log[-1]) == (["old", "new"], entries[-1])
    follower.receive("p1", **append, serialized=(dump, True, True))
    assert (follower.values, follower.log[-1]) == (["old"], entries[-2])


def test_h3_an_older_snapshot_changes_nothing() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1, 1, 1, commit=4)
    rig.receive("n1", InstallSnapshot(1, 3, 1, 500, 0, b"whatever"))
    (reply,) = rig.take(InstallSnapshotReply)
    assert isinstance(reply, InstallSnapshotReply)
    assert (reply.index, reply.offset) == (3, 500)
    assert rig.replica.raft.applied_index == 4
    assert "received.tmp" not in rig.disk.names()


def test_h3_corrupt_snapshot_is_discarded_and_requested_again() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0))
    rig.receive("n1", InstallSnapshot(1, 60, 1, 200, 0, b"x" * 200))
    rig.settle(0.5)
    assert rig.take(InstallSnapshotReply) == []
    rig.settle(1.0)
    (reply,) = rig.take(InstallSnapshotReply)
    assert isinstance(reply, InstallSnapshotReply)
    assert reply.offset == 0
    assert (rig.replica.raft.applied_index, rig.machine.values) == (1, {})
    assert rig.disk.names() == ["identity", "log-0000000000000001.wal"]
    assert not rig.replica.halted


def test_h3_matching_entries_after_a_snapshot_are_kept() -> None:
    rig = Rig()
    data = snapshot_of(3, 1, {"a": "1"})
    rig.append("n1", 1, (1, 0), 1, 1, 1, 1)
    rig.receive("n1", InstallSnapshot(1, 3, 1, len(data), 0, data))
    rig.settle(0.5)
    assert rig.machine.values == {"a": "1"}
    journal = rig.replica.raft.journal
    assert (journal.last_index, rig.replica.raft.applied_index) == (5, 3)


def test_h3_entries_that_conflict_with_a_snapshot_are_discarded() -> None:
    rig = Rig()
    data = snapshot_of(3, 2, {"a": "1"})
    rig.append("n1", 1, (1, 0), 1, 1, 1, 1)
    rig.receive("n2", InstallSnapshot(2, 3, 2, len(data), 0, data))
    rig.settle(0.5)
    journal = rig.replica.raft.journal
    assert journal[:] == [(b"", 3, 2)]
    rig.world.crash("n0")
    rig.world.boot("n0")
    assert rig.machine.values == {"a": "1"}
    assert rig.replica.raft.journal[:] == [(b"", 3, 2)]


def snapshot_of(
    index: int, term: int, values: dict[str, str], version: int = FORMAT_VERSION
) -> bytes:
    head = snapshot_format.SnapshotHeader(version, 77, "c", "g", index, term, {})
    writer = snapshot_format.SnapshotWriter(head)
    chunk = msgspec.msgpack.encode(list(values.items()))
    return writer.header() + writer.chunk(chunk) + writer.trailer()


def test_crash_during_a_snapshot_keeps_the_previous_one() -> None:
    world = World(1, settings=SMALL)
    world.boot()
    leader = world.leader()
    world.write(leader, *commands(60))
    first = world.replicas[leader].raft.snapshots.latest
    assert first.index
    for number in range(60):
        world.propose(leader, f"b{number}=1", 100.0)
    world.disks[leader].sync_s = 1.0
    world.run(2.5)
    assert "snapshot.tmp" in world.disks[leader].names()
    world.crash(keep_unsynced=True)
    world.disks[leader].sync_s = 0.001
    world.boot()
    assert world.replicas[leader].raft.snapshots.latest == first
    assert "snapshot.tmp" not in world.disks[leader].names()
    world.run(5.0)
    assert len(world.machines[leader].values) == 120


def test_full_disk_during_a_snapshot_does_not_halt_the_replica() -> None:
    world = World(1, settings=SMALL | {"snapshot_entries": 10_000})
    world.boot()
    leader = world.leader()
    world.write(leader, *commands(60))
    raft = world.replicas[leader].raft
    world.disks[leader].fail[Append] = DiskFullError("full")
    raft.snapshots._create()
    world.run(0.1)
    assert not world.replicas[leader].halted
    assert "snapshot.tmp" not in world.disks[leader].names()
    raft.snapshots._create()
    world.run(0.1)
    assert raft.snapshots.latest.index == 62


def test_a_failed_sync_of_a_snapshot_halts() -> None:
    world = World(1, settings=SMALL | {"snapshot_entries": 10_000})
    world.boot()
    leader = world.leader()
    world.write(leader, *commands(60))
    world.disks[leader].fail[Sync] = DiskFailedError("EIO")
    world.replicas[leader].raft.snapshots._create()
    world.run(0.1)
    assert "EIO" in world.replicas[leader].halted


@pytest.mark.parametrize("at", [5, 40, 100, -3])
def test_corrupt_snapshot_prevents_startup(at: int) -> None:
    world = World(1, settings=SMALL)
    world.boot()
    world.write(world.leader(), *commands(60))
    world.crash()
    disk = world.disks["n0"]
    (name,) = [name for name in disk.names() if name.endswith(".snap")]
    disk.files[name][at] ^= 1
    with pytest.raises(CorruptSnapshotError, match="lost on this disk"):
        world.boot()


def test_log_is_retained_during_a_snapshot_transfer() -> None:
    world = World(settings=SMALL)
    world.boot()
    leader = world.leader()
    lagging = next(name for name in world.names if name != leader)
    world.isolate(lagging)
    for start in range(0, 120, 40):
        world.write(leader, *commands(40, start))
    world.disks[lagging].sync_s = 0.4
    world.heal()
    world.run(0.3)
    sent = world.replicas[leader].raft.snapshots.transfers[lagging].snapshot
    for start in range(120, 280, 40):
        world.write(leader, *commands(40, start))
    raft = world.replicas[leader].raft
    if lagging in raft.snapshots.transfers:
        assert raft.journal.first_index <= sent.index
        assert sent.name in world.disks[leader].names()
    world.disks[lagging].sync_s = 0.001
    world.run(5.0)
    assert world.machines[lagging].values == world.machines[leader].values
    assert len([n for n in world.disks[leader].names() if n.endswith(".snap")]) == 1


def test_entries_kept_for_lagging_followers_are_bounded_in_bytes() -> None:
    """Entries stay in memory, and one of them may have 256 KiB."""
    some = filled_rig(keep_entries=1_000, keep_bytes=30)
    journal, index = some.replica.raft.journal, some.replica.raft.snapshots.latest.index
    kept = [command for command, at, _ in journal[:] if at < index]
    assert 0 < sum(map(len, kept)) <= 30


def leading_rig() -> Rig:
    """A leader whose log starts after n1's last entry."""
    rig = filled_rig(keep_entries=0)
    assert rig.replica.raft.journal.first_index > 10
    return rig


def filled_rig(**settings: object) -> Rig:
    """A leader that has made a snapshot of 15 entries or a few less."""
    rig = Rig(3, **{**SMALL, "snapshot_entries": 10, **settings})
    rig.lead()
    for number in range(15):
        rig.world.propose("n0", f"k{number}=v", 60.0)
    for _ in range(4):
        rig.settle()
        last = rig.replica.raft.journal.last_index + 1
        reply = AppendEntriesReply(
            rig.term, rig.replica.raft.seq, last, matches=True, rejected=False
        )
        rig.receive("n2", reply)
    rig.settle(0.3)
    return rig


def test_unacknowledged_chunk_is_resent() -> None:
    rig = leading_rig()
    seq = rig.replica.raft.seq
    rig.receive("n1", AppendEntriesReply(rig.term, seq, 2, matches=False, rejected=True))
    rig.settle()
    (piece,) = rig.take(InstallSnapshot)
    assert isinstance(piece, InstallSnapshot)
    assert (piece.offset, piece.size_bytes) == (0, len(piece.data))
    for _ in range(25):
        rig.settle(0.1)
        seq = rig.replica.raft.seq
        rig.receive("n2", AppendEntriesReply(rig.term, seq, 0, matches=False, rejected=False))
    again = rig.take(InstallSnapshot)
    assert again == [piece]


def test_stale_or_out_of_range_snapshot_replies_are_ignored() -> None:
    rig = leading_rig()
    seq = rig.replica.raft.seq
    rig.receive("n1", AppendEntriesReply(rig.term, seq, 2, matches=False, rejected=True))
    (piece,) = rig.take(InstallSnapshot)
    assert isinstance(piece, InstallSnapshot)
    for index, offset in (
        (piece.index + 1, 10),
        (piece.index, piece.size_bytes + 1),
        (piece.index, 0),
    ):
        rig.receive("n1", InstallSnapshotReply(rig.term, index, offset))
    rig.receive("n1", InstallSnapshotReply(rig.term - 1, piece.index, piece.size_bytes))
    rig.settle()
    assert rig.replica.raft.match_index("n1") == 0
    rig.receive("n1", InstallSnapshotReply(rig.term, piece.index, piece.size_bytes))
    rig.settle()
    assert rig.replica.raft.match_index("n1") == piece.index
    rig.receive("n1", InstallSnapshotReply(rig.term + 5, piece.index, 0))
    rig.settle()
    assert not rig.replica.raft.is_leader


def test_oversized_snapshot_is_abandoned() -> None:
    world = World(1, settings=SMALL | {"snapshot_bytes_max": 300})
    world.boot()
    world.write(world.leader(), *commands(120))
    world.run(1.0)
    replica = world.replicas["n0"]
    assert (replica.raft.snapshots.latest.index, replica.halted) == (0, "")
    assert "snapshot.tmp" not in world.disks["n0"].names()


def test_disk_failure_while_receiving_a_snapshot_halts_the_replica() -> None:
    rig = Rig()
    data = snapshot_of(60, 1, {"a": "1"})
    rig.append("n1", 1, (1, 0))
    rig.disk.fail[Append] = DiskFailedError("EIO")
    rig.receive("n1", InstallSnapshot(1, 60, 1, len(data), 0, data))
    rig.settle(0.5)
    assert "EIO" in rig.replica.halted
    assert rig.machine.values == {}


def test_close_releases_the_snapshot_in_progress() -> None:
    world = World(1, settings=SMALL | {"snapshot_entries": 10_000})
    world.boot()
    world.write(world.leader(), *commands(60))
    world.disks["n0"].sync_s = 1.0
    closed: list[bool] = []
    raft = world.replicas["n0"].raft
    raft.snapshots._create()
    making = raft.snapshots._build
    assert making is not None

    def held() -> Iterator[bytes]:
        try:
            yield b"x"
        finally:
            closed.append(True)

    making.chunks = held()
    next(making.chunks)
    world.replicas["n0"].close()
    assert closed == [True]


@pytest.mark.parametrize("crash_at", [None, 0, 1, 2, 3])
def test_erase_removes_a_replaced_value_from_every_file(crash_at: int | None) -> None:
    """One follower misses the replacement, so it needs the snapshot."""
    world = World()
    world.boot()
    leader = world.leader()
    world.write(leader, "kept=1", "key=secret")
    world.run(0.5)
    world.isolate(next(name for name in world.names if name != leader))
    world.write(leader, "key=other")
    index = world.replicas[leader].status().applied_index

    def holders() -> set[str]:
        return {
            name
            for name, disk in world.disks.items()
            if any(b"secret" in disk.read(file, 0, disk.size(file)) for file in disk.names())
        }

    assert holders() == set(world.names)
    for step in range(14):
        erased = {name for name, one in world.replicas.items() if one.erase(index) >= index}
        assert not erased & holders()
        if step == crash_at:
            world.crash()
            world.boot()
        if step == 6:
            world.heal()
        world.run(1.0)
        world.write(world.leader(), f"tick={step}")
    assert erased == set(world.names)
    world.crash()
    world.boot()
    world.write(world.leader(), "tick=last")
    world.run(1.0)
    for machine in world.machines.values():
        assert machine.values == {"kept": "1", "key": "other", "tick": "last"}
