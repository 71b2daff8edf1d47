"""Connections of the simulated network: their ordering guarantees and failure modes."""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise

from tests.sim.disk import SimDisk
from tests.sim.network import Network
from tests.sim.process import HostClock, Process
from tests.sim.world import World


@dataclass
class Listener:
    """Records the events that it receives from the network."""

    process: Process
    events_seen: list[tuple[str, str, int, bytes]] = field(default_factory=list)

    def up(self, peer: str, epoch: int) -> None:
        self.events_seen.append(("up", peer, epoch, b""))

    def down(self, peer: str, epoch: int) -> None:
        self.events_seen.append(("down", peer, epoch, b""))

    def receive(self, peer: str, epoch: int, frame: bytes) -> None:
        self.events_seen.append(("frame", peer, epoch, frame))


def process(world: World, name: str) -> Process:
    disk = SimDisk(world.stream(f"disk-{name}"))
    return Process(world, name, HostClock(), disk, world.stream(name))


def chatter(seed: int, disturb: Callable[[World, Network], None]) -> dict[str, Listener]:
    """Three processes that talk all the time, while something is done to the network."""
    world = World(seed)
    names = ["a", "b", "c"]
    network = Network(world, names)
    ends = {name: Listener(process(world, name)) for name in names}
    sent = dict.fromkeys(names, 0)

    def talk(name: str) -> None:
        for peer in names:
            if peer != name:
                sent[name] += 1
                network.send(ends[name], peer, None, b"%d" % sent[name])
        world.after(0.01, lambda: talk(name), ends[name].process)

    for name in names:
        network.join(ends[name])
        talk(name)
    world.at(0.5, lambda: disturb(world, network))
    world.run_until(8.0)
    return ends


def check_contract(listener: Listener) -> None:
    """Up, frames in order and none twice, down, and again with a higher epoch."""
    voter_state: dict[str, int] = {}
    last: dict[str, int] = {}
    newest: dict[str, int] = {}
    for what, peer, epoch, frame in listener.events_seen:
        if what == "up":
            assert peer not in voter_state
            assert epoch > newest.get(peer, 0)
            voter_state[peer] = newest[peer] = epoch
        elif what == "down":
            assert voter_state.pop(peer) == epoch
        else:
            assert voter_state[peer] == epoch
            assert int(frame) > last.get(peer, 0)
            last[peer] = int(frame)


def storm(world: World, network: Network) -> None:
    for number in range(40):
        at_s = 0.5 + number * 0.1
        world.at(at_s, lambda number=number: network.cut("abcab"[number % 5], "bcaca"[number % 5]))  # type: ignore[misc]
        world.at(at_s, lambda at_s=at_s: network.block([("a", "b")], at_s + 0.25))  # type: ignore[misc]
        world.at(at_s, lambda at_s=at_s: network.slow("b", "c", 0.3, at_s + 0.2))  # type: ignore[misc]


def test_frames_and_connection_events_stay_ordered_under_faults() -> None:
    for seed in range(8):
        for listener in chatter(seed, storm).values():
            check_contract(listener)
            assert sum(what == "up" for what, *_ in listener.events_seen) > 5


def test_a_break_loses_frames_and_the_ends_learn_at_different_times() -> None:
    lost, apart = set(), set()
    for seed in range(8):
        ends = chatter(seed, lambda _world, network: network.cut("a", "b"))
        frames = [int(entry[3]) for entry in ends["b"].events_seen if entry[:2] == ("frame", "a")]
        lost.add(any(later - earlier > 2 for earlier, later in pairwise(frames)))
        events = [[entry[:2] for entry in ends[name].events_seen] for name in "ab"]
        apart.add(abs(events[0].index(("down", "b")) - events[1].index(("down", "a"))) > 30)
    assert True in lost
    assert True in apart


def test_one_way_block_delays_frames_without_losing_them() -> None:
    ends = chatter(3, lambda world, network: network.block([("a", "b")], world.now_s + 2.0))
    forth = [e for e in ends["b"].events_seen if e[0] == "frame" and e[1] == "a"]
    back = [e for e in ends["a"].events_seen if e[0] == "frame" and e[1] == "b"]
    assert len(forth) > 600
    assert abs(len(forth) - len(back)) < 15, "what was blocked arrives afterwards"


def test_peers_are_notified_when_a_process_dies() -> None:
    def kill(_world: World, network: Network) -> None:
        victim = network._ends["a"].process
        victim.kill()
        network.leave("a", silently=False)

    ends = chatter(1, kill)
    assert ends["b"].events_seen[-1][1] == "c"
    assert ("down", "a") in [(what, peer) for what, peer, *_ in ends["b"].events_seen]
