"""The guarantees of every consensus backend: the same tests run against each."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from kvorum.consensus.interface import AppliedThrough, Halted, LeaderChanged
from kvorum.core.errors import (
    InternalError,
    InvalidArgumentError,
    NotLeaderError,
    OutcomeUnknownError,
    OverloadedError,
    ReplicaStoppedError,
    TooLargeError,
    UnavailableError,
)
from tests.integration.consensus.groups import NAMES, EmbeddedGroup, EtcdGroup, Group
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow


@pytest.fixture(
    params=[pytest.param(EmbeddedGroup, marks=pytest.mark.smoke), EtcdGroup],
    ids=["embedded", "etcd"],
)
async def group(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Group]:
    group: Group = request.param(tmp_path)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(group.close)
        await group.open()
        yield group


async def agree(group: Group) -> None:
    """Wait until all replicas that run have applied the same."""
    await eventually_async(
        lambda: len({each.status().applied_index for each in group.replicas.values()}) == 1
    )
    machines = [group.machines[name] for name in group.replicas]
    assert all(machine.values == machines[0].values for machine in machines)


async def test_commands_are_applied_once_in_one_order_with_the_same_results(group: Group) -> None:
    await group.start()
    leader = await group.leader()
    commands = [f"k{number}={number}".encode() for number in range(300)]
    applied = await asyncio.gather(*(leader.propose(each, 10.0) for each in commands))
    assert len({each.index for each in applied}) == 300
    assert sorted(int(each.result) for each in applied) == list(range(1, 301))
    assert {each.term for each in applied} == {leader.status().term}
    await agree(group)
    logs = [machine.applied for machine in group.machines.values()]
    assert logs[0] == logs[1] == logs[2]
    assert sorted(command for _, command in logs[0]) == sorted(commands)
    places = {command: index for index, command in logs[0]}
    assert [places[command] for command in commands] == [each.index for each in applied]


async def test_sequential_proposals_are_applied_in_order(group: Group) -> None:
    await group.start()
    leader = await group.leader()
    indexes = [(await leader.propose(f"k={n}".encode(), 10.0)).index for n in range(20)]
    assert indexes == sorted(indexes)
    assert group.machines[leader.status().node].values == {"k": "19"}


async def test_read_barrier_covers_acknowledged_commands(group: Group) -> None:
    await group.start()
    leader = await group.leader()
    for number in range(10):
        applied = await leader.propose(f"k={number}".encode(), 10.0)
        barriers = await asyncio.gather(*(leader.read_barrier(10.0) for _ in range(5)))
        assert min(barriers) >= applied.index
        assert leader.status().applied_index >= applied.index
    other, name = group.replicas[group.other(leader)], leader.status().node
    await eventually_async(lambda: other.status().leader == name)  # it may not know the leader yet
    with pytest.raises(NotLeaderError) as caught:
        await other.read_barrier(5.0)
    assert caught.value.leader == name


async def test_follower_refuses_proposals_and_names_the_leader(group: Group) -> None:
    await group.start()
    leader = await group.leader()
    name = leader.status().node
    await leader.propose(b"a=1", 10.0)
    other = group.replicas[group.other(leader)]
    await eventually_async(lambda: other.leader() == name)
    with pytest.raises(NotLeaderError) as caught:
        await other.propose(b"b=2", 5.0)
    assert caught.value.leader == name
    await leader.propose(b"c=3", 10.0)
    assert "b" not in group.machines[name].values


async def test_invalid_and_excess_requests_are_refused(group: Group) -> None:
    await group.start(command_bytes_max=100, proposals_max=2, proposals_bytes_max=100, reads_max=1)
    leader = await group.leader()
    with pytest.raises(InvalidArgumentError):
        await leader.propose(b"", 5.0)
    with pytest.raises(InvalidArgumentError):
        await leader.propose(b"a=1", 0.0)
    with pytest.raises(TooLargeError):
        await leader.propose(bytes(101), 5.0)
    for commands in ([b"a=1", b"b=1", b"c=1"], [b"a=" + bytes(60), b"b=" + bytes(60)]):
        for _ in range(5):  # a stall of the machine can cause an election
            leader = await group.leader()
            proposals = [leader.propose(command, 10.0) for command in commands]
            kinds = list(map(type, await asyncio.gather(*proposals, return_exceptions=True)))
            if NotLeaderError not in kinds:
                break
        assert kinds.count(OverloadedError) == 1
    reads = await asyncio.gather(
        *(leader.read_barrier(10.0) for _ in range(2)), return_exceptions=True
    )
    assert [type(each) for each in reads].count(OverloadedError) == 1


async def test_new_leader_has_all_acknowledged_commands(
    group: Group,
) -> None:
    await group.start()
    await group.write(*(f"k{number}=v" for number in range(20)))
    first = await group.leader()
    name, term = first.status().node, first.status().term
    await group.stop(name)
    second = await group.leader(but=name)
    await group.write("last=1")
    assert second.status().term > term
    assert set(group.machines[second.status().node].values) >= {f"k{n}" for n in range(20)}
    published = [
        each for each in group.events[second.status().node] if isinstance(each, LeaderChanged)
    ]
    assert published[-1].leader == second.status().node
    with pytest.raises(ReplicaStoppedError):
        await first.propose(b"a=1", 5.0)


async def test_transfer_moves_leadership_to_the_target(group: Group) -> None:
    await group.start()
    await group.write("a=1")
    leader = await group.leader()
    name, target = leader.status().node, group.other(leader)
    await eventually_async(lambda: leader.status().peers[target].connected)
    await leader.transfer(target, 10.0)
    assert leader.leader() == target
    assert not leader.is_leader
    await eventually_async(lambda: group.replicas[target].is_leader)
    with pytest.raises(NotLeaderError):
        await leader.propose(b"b=2", 1.0)
    await group.write("c=3")
    assert group.machines[target].values == {"a": "1", "c": "3"}
    await group.replicas[target].transfer(name, 10.0)
    await eventually_async(lambda: leader.is_leader)


async def test_transfer_to_an_unknown_or_disconnected_node_is_refused(group: Group) -> None:
    await group.start()
    await group.write("a=1")
    leader = await group.leader()
    name, other = leader.status().node, group.other(leader)
    for wrong in ("nobody", name):
        with pytest.raises(InvalidArgumentError):
            await leader.transfer(wrong, 5.0)
    with pytest.raises(NotLeaderError):
        await group.replicas[other].transfer(name, 5.0)
    await group.stop(other)
    await eventually_async(lambda: not leader.status().peers[other].connected)
    with pytest.raises(UnavailableError):
        await leader.transfer(other, 5.0)
    await leader.propose(b"b=2", 10.0)


async def test_restarted_replica_recovers_and_catches_up(group: Group) -> None:
    await group.start()
    await group.write("a=1")
    name = (await group.leader()).status().node
    await group.stop(name)
    await group.write("b=2")
    await group.start(name)
    await eventually_async(lambda: group.machines[name].values == {"a": "1", "b": "2"})
    assert [command for _, command in group.machines[name].applied] == [b"a=1", b"b=2"]


async def test_acknowledged_commands_survive_a_restart_of_all_replicas(group: Group) -> None:
    await group.start()
    await group.write(*(f"k{number}=v" for number in range(20)))
    await group.stop(*NAMES)
    await group.start()
    await group.write("last=1")
    await agree(group)
    assert len(group.machines["n0"].values) == 21


async def test_lagging_replica_is_restored_from_a_snapshot(group: Group) -> None:
    sizes = {"snapshot_entries": 50, "keep_entries": 5}
    await group.start(**sizes)
    leader = await group.leader()
    late = group.other(leader)
    await group.stop(late)
    group.events[late].clear()
    await asyncio.gather(*(leader.propose(f"k{n % 30}={n}".encode(), 20.0) for n in range(300)))
    await eventually_async(lambda: leader.status().snapshot_index > 200)
    await eventually_async(lambda: leader.status().first_index > 100)
    await group.start(late, **sizes)
    await eventually_async(
        lambda: leader.status().applied_index == group.replicas[late].status().applied_index
    )
    machine = group.machines[late]
    assert machine.values == group.machines[leader.status().node].values
    assert len(machine.applied) < 150
    published = [each for each in group.events[late] if isinstance(each, AppliedThrough)]
    assert [each.index for each in published] == sorted({each.index for each in published})
    await leader.propose(b"last=1", 10.0)
    await agree(group)


async def test_state_machine_exception_is_returned_and_the_log_continues(
    group: Group,
) -> None:
    await group.start()
    leader = await group.leader()
    with pytest.raises(InternalError):
        await leader.propose(b"!poison", 10.0)
    await leader.propose(b"a=1", 10.0)
    await agree(group)
    assert all(machine.values == {"a": "1"} for machine in group.machines.values())


async def test_a_command_of_a_later_version_halts_every_replica(group: Group) -> None:
    await group.start()
    leader = await group.leader()
    await leader.propose(b"a=1", 10.0)
    await agree(group)
    with pytest.raises(OutcomeUnknownError):
        await leader.propose(b"!unknown", 10.0)
    assert "later version" in leader.status().halted
    assert not leader.is_leader
    assert any(isinstance(each, Halted) for each in group.events[leader.status().node])
    with pytest.raises(ReplicaStoppedError):
        await leader.propose(b"b=2", 5.0)
    with pytest.raises(ReplicaStoppedError):
        await leader.read_barrier(5.0)
    halted = [True, True, False]  # one replica may never learn of the commit
    await eventually_async(
        lambda: (
            sorted((bool(r.status().halted) for r in group.replicas.values()), reverse=True)
            >= halted
        )
    )
    assert all(machine.values == {"a": "1"} for machine in group.machines.values())


async def test_a_subscriber_that_fails_halts_the_replica(group: Group) -> None:
    await group.start()
    leader = await group.leader()
    await group.write("a=1")

    def fail(event: object) -> None:
        assert not isinstance(event, AppliedThrough), "a subscriber's defect"

    end = leader.subscribe(fail)
    end()
    end()
    await group.write("b=2")
    leader.subscribe(fail)
    name = leader.status().node
    await asyncio.gather(leader.propose(b"c=3", 5.0), return_exceptions=True)
    await eventually_async(lambda: "subscriber" in leader.status().halted)
    assert (await group.leader(but=name)).status().node != name
