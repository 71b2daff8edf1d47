"""Groups in the same processes share their wake-ups, and still detect failures in time.

Method: two groups on one virtual clock. Frames that a process sends to a peer at the same instant
count as one message, as they do on a `SharedStream`.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from unittest import mock

import pytest

from kvorum.consensus.embedded.ticker import Ticker
from tests.unit.consensus.embedded.world import STEP_S, Clock, Timer, World

NAMES = ("n0", "n1", "n2")
HEARTBEATS_PER_S = 8


class CountingClock:
    """One process's view of a clock, which counts the timers that fire."""

    def __init__(self, clock: Clock) -> None:
        self.now_s, self.call_soon = clock.now_s, clock.call_soon
        self.fired = 0
        self._clock = clock

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        def fire() -> None:
            self.fired += 1
            callback()

        return self._clock.call_later(delay_s, fire)


class Processes:
    """Three processes with two groups."""

    def __init__(self, *, groups_started: int = 2) -> None:
        clock = Clock()
        self.clocks = {name: CountingClock(clock) for name in NAMES}
        tickers = {name: Ticker(self.clocks[name]) for name in NAMES}
        self.groups = [World(clock=clock, tickers=tickers) for _ in range(2)]
        self.run = self.groups[0].run
        for group in self.groups[:groups_started]:
            group.boot()

    def elect(self, *leaders: str) -> None:
        for group, leader in zip(self.groups, leaders, strict=True):
            current = group.leader()
            self.run(0.5)
            if current != leader:
                group.replicas[current].transfer(leader, 1.0, lambda _: None)
            self.run(1.03)
            assert group.leader() == leader

    def messages_per_s(self) -> dict[tuple[str, str], int]:
        sent: set[tuple[str, str, float]] = set()
        for group in self.groups:

            def record(source, target, *rest, group=group):
                sent.add((source, target, group.clock.now_s()))
                World.send(group, source, target, *rest)

            group.send = record
        self.run(10.0)
        counts = Counter((source, target) for source, target, _ in sent)
        return {pair: round(count / 10) for pair, count in counts.items()}


@pytest.mark.parametrize(("leaders", "directions"), [(("n0", "n0"), 4), (("n0", "n1"), 6)])
def test_two_members_exchange_one_message_per_interval(leaders, directions) -> None:
    processes = Processes()
    processes.elect(*leaders)
    processes.groups[0].replicas["n0"].read_barrier(1.0, lambda _: None)  # at any phase
    processes.run(0.5)
    rates = processes.messages_per_s()
    assert list(rates.values()) == [HEARTBEATS_PER_S] * directions
    assert tuple(group.leader() for group in processes.groups) == leaders


def test_only_a_leader_wakes_by_its_timer() -> None:
    processes = Processes()
    processes.elect("n0", "n0")
    for clock in processes.clocks.values():
        clock.fired = 0
    processes.run(10.0)
    assert [clock.fired for clock in processes.clocks.values()] == [10 * HEARTBEATS_PER_S, 0, 0]


def test_the_response_to_a_read_barrier_is_not_held() -> None:
    processes = Processes()
    processes.elect("n0", "n1")
    group = processes.groups[0]
    group.isolate("n2")  # only the leader of the other group can confirm
    for _ in range(10):
        processes.run(0.31)
        outcomes: list[object] = []
        group.replicas["n0"].read_barrier(1.0, outcomes.append)
        processes.run(3 * STEP_S)
        assert [type(outcome) for outcome in outcomes] == [int]


def test_groups_that_lose_their_leader_elect_the_same_member_in_time() -> None:
    processes = Processes()
    for _ in range(10):
        processes.elect("n0", "n0")
        for group in processes.groups:
            group.isolate("n0")
        settings = processes.groups[0].replicas["n0"].settings
        processes.run(settings.election_max_s + settings.tick_s + 0.01)
        leaders = [group.replicas["n1"].raft.leader_name for group in processes.groups]
        assert leaders in (["n1", "n1"], ["n2", "n2"])
        for group in processes.groups:
            assert not group.replicas["n0"].is_leader
            group.heal()


@pytest.mark.parametrize("leader", NAMES)
def test_a_group_that_forms_later_elects_the_leader_of_the_first(leader: str) -> None:
    processes = Processes(groups_started=1)
    first, second = processes.groups
    current = first.leader()
    processes.run(0.5)
    first.replicas[current].transfer(leader, 1.0, lambda _: None)
    for name in NAMES:
        second.isolate(name)
    second.boot()
    processes.run(2.0)  # beyond every election timeout
    second.heal()
    assert second.leader() == leader


def test_a_follower_does_not_count_its_own_stall_as_silence() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.run(1.03)
    world.clock.time_s += 5.0  # every timer is late
    world.run(0.0)
    assert {replica.raft.leader_name for replica in world.replicas.values()} == {leader}


def test_a_draw_is_shared_for_a_limited_time() -> None:
    clock = Clock()
    ticker = Ticker(clock)
    first = ticker.draw(random.Random(1), keep_s=0.5)
    assert ticker.draw(random.Random(2), keep_s=0.5) == first
    clock.run(clock.time_s + 0.5)
    assert ticker.draw(random.Random(2), keep_s=0.5) != first


def test_a_failing_replica_does_not_stop_the_ticks_of_others() -> None:
    clock = Clock()
    ticker = Ticker(clock)
    replicas = [mock.Mock() for _ in range(3)]
    replicas[1].tick.side_effect = ValueError("a defect")
    for replica in replicas:
        ticker.add(replica)
    ticker.schedule(clock.time_s, 0.01)
    with pytest.raises(ValueError, match="a defect"):
        clock.run(clock.time_s + 1.0)
    assert [replica.tick.call_count for replica in replicas] == [1, 1, 1]
