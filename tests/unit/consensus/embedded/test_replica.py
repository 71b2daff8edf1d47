"""A whole replica: halting on errors, subscriptions, status and recovery."""

from __future__ import annotations

from collections import Counter

import pytest

from kvorum.consensus.embedded.ports import Append, DiskError, Sync
from kvorum.consensus.embedded.raft import Raft
from kvorum.consensus.errors import CorruptLogError, DiskFailedError, DiskFullError
from kvorum.consensus.interface import AppliedThrough, Event, Halted, Role
from kvorum.core.errors import (
    DeadlineError,
    InvalidArgumentError,
    NotLeaderError,
    OutcomeUnknownError,
    ReplicaStoppedError,
)
from tests.unit.consensus.embedded.rig import Rig
from tests.unit.consensus.embedded.world import World


@pytest.mark.parametrize(
    "error", [DiskFailedError("EIO on the log"), DiskFullError("no space for the log")]
)
@pytest.mark.parametrize("at", [Append, Sync])
def test_failed_log_write_halts_the_replica_and_the_group_continues(
    error: DiskError, at: type
) -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.write(leader, "a=1")
    world.disks[leader].fail[at] = error
    outcomes = world.propose(leader, "b=2")
    world.run(0.05)
    assert world.replicas[leader].halted == str(error)
    assert isinstance(outcomes[0], OutcomeUnknownError)
    assert world.events[leader][-1] == Halted(str(error))
    status = world.replicas[leader].status()
    assert (status.halted, status.role, status.leader) == (str(error), Role.FOLLOWER, None)
    refused = world.propose(leader, "c=3")
    assert isinstance(refused[0], ReplicaStoppedError)
    assert "halted" in refused[0].message
    world.write(world.leader(), "d=4")
    world.crash(leader)
    world.boot(leader)
    world.run(2.0)
    assert world.machines[leader].values["d"] == "4"


def test_halted_replica_sends_nothing() -> None:
    rig = Rig()
    rig.lead()
    rig.disk.fail[Sync] = DiskFailedError("EIO")
    rig.world.propose("n0", "a=1")
    rig.settle()
    rig.sent.clear()
    rig.settle(5.0)
    assert rig.replica.halted
    assert rig.sent == []
    assert rig.world.epochs == {}


def test_a_subscriber_that_raises_stops_the_replica() -> None:
    world = World(1)
    world.boot()
    leader = world.leader()

    def fail(event: Event) -> None:
        if event == AppliedThrough(3):
            raise ValueError("a subscriber's defect")

    world.replicas[leader].subscribe(fail)
    world.propose(leader, "a=1")
    with pytest.raises(ValueError, match="subscriber"):
        world.run(1.0)
    assert "internal error" in world.replicas[leader].halted


def test_unsubscribe_stops_events() -> None:
    world = World(1)
    world.boot()
    leader = world.leader()
    events: list[Event] = []
    end = world.replicas[leader].subscribe(events.append)
    world.write(leader, "a=1")
    end()
    end()
    before = list(events)
    world.write(leader, "b=2")
    assert events == before != []


def test_status_describes_leader_and_follower() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.write(leader, "a=1")
    status = world.replicas[leader].status()
    assert (status.role, status.leader, status.term) == (Role.LEADER, leader, 1)
    assert status.commit_index == status.applied_index == status.durable_index == 3
    assert {peer.match_index for peer in status.peers.values()} == {3}
    assert all(peer.connected and peer.silent_s < 0.2 for peer in status.peers.values())
    follower = next(name for name in world.names if name != leader)
    status = world.replicas[follower].status()
    assert (status.role, status.leader) == (Role.FOLLOWER, leader)
    on_disk = sum(len(d) for n, d in world.disks[follower].files.items() if n.startswith("log-"))
    assert on_disk <= status.log_bytes <= on_disk + 100


def test_invalid_settings_prevent_startup() -> None:
    world = World()
    with pytest.raises(InvalidArgumentError):
        world.boot("n0", tick_s=9.0)
    assert world.disks["n0"].files == {}


def test_corrupt_log_prevents_startup() -> None:
    world = World(1)
    world.boot()
    world.write(world.leader(), "a=1")
    world.write("n0", "b=2")
    world.crash()
    name = next(name for name in world.disks["n0"].names() if name.startswith("log-"))
    world.disks["n0"].files[name][150] ^= 1
    with pytest.raises(CorruptLogError):
        world.boot()


def test_acknowledged_commands_survive_power_loss_of_the_whole_group() -> None:
    world = World(5)
    world.boot()
    acknowledged: list[str] = []
    for cycle in range(6):
        leader = world.leader()
        commands = [f"k{cycle}-{number}=v" for number in range(30)]
        outcomes = {command: world.propose(leader, command) for command in commands}
        world.run(0.002 + cycle * 0.001)
        acknowledged += [
            command
            for command, outcome in outcomes.items()
            if outcome and not isinstance(outcome[0], (NotLeaderError, OutcomeUnknownError))
        ]
        world.crash(keep_unsynced=cycle % 2 == 0)
        world.boot()
    world.write(world.leader(), "last=1")
    world.run(1.0)
    assert len(acknowledged) > 60
    for machine in world.machines.values():
        missing = [c for c in acknowledged if c.partition("=")[0] not in machine.values]
        assert missing == []


def test_idle_replicas_wake_only_for_their_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.run(1.0)
    ticks, tick = Counter[str](), Raft.tick

    def counted(raft: Raft, late_s: float) -> None:
        ticks[raft.settings.node] += 1
        tick(raft, late_s)

    monkeypatch.setattr(Raft, "tick", counted)
    world.sent.clear()
    world.run(10.0)
    settings = world.replicas[leader].settings
    heartbeats = sum(source == leader for source, _, _ in world.sent) / len(settings.peers)
    assert heartbeats == pytest.approx(10.0 / settings.heartbeat_s, rel=0.05)
    assert max(ticks.values()) <= heartbeats + 1


def test_a_sleeping_replica_wakes_for_the_deadline_of_a_request() -> None:
    world = World(settings={"tick_s": 0.005})
    world.boot()
    leader = world.leader()
    world.run(1.0)
    world.isolate(leader)
    for _ in range(5):  # at different phases of the heartbeat
        outcomes = world.propose(leader, "a=1", deadline_s=0.02)
        world.replicas[leader].read_barrier(0.03, outcomes.append)
        world.run(0.04)
        assert [type(one) for one in outcomes] == [OutcomeUnknownError, DeadlineError]
