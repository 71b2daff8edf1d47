"""Simulated connections: ordered while they last, and subject to every kind of failure.

Two processes share at most one connection, which both ends identify by an increasing epoch. When it
breaks, each end may still receive some of the frames in flight, in order, until it learns of the
break. The ends learn at different times, so an old frame can arrive after its sender has
reconnected or restarted. A path can be blocked in one direction, flap or be slow, and a paused
process neither reads nor closes.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Protocol

from tests.sim.process import Process
from tests.sim.world import World

KEEPALIVE_S = 3.0
DIAL_S = 0.03
BACKOFF_S = 0.5
FRAMES_MAX = 4096
JITTER_S = 0.02


class End(Protocol):
    """What a process has at its end of the network."""

    process: Process

    def up(self, peer: str, epoch: int) -> None:
        """A connection to `peer` is established."""

    def down(self, peer: str, epoch: int) -> None:
        """It is gone."""

    def receive(self, peer: str, epoch: int, frame: bytes) -> None:
        """A frame came from `peer`."""


@dataclass
class Direction:
    """One direction of a connection."""

    frames: deque[bytes] = field(default_factory=deque)
    last_s: float = 0.0
    still: int = FRAMES_MAX
    """How many frames may still arrive: few, once the connection broke."""


@dataclass(eq=False)
class Connection:
    """Between two processes, until both learnt that it is gone."""

    epoch: int
    ends: dict[str, End]
    ways: dict[str, Direction]
    """By the name of the receiver."""
    broken: bool = False
    notified: set[str] = field(default_factory=set)
    """The ends that were notified of the connection, but not yet of its loss."""


@dataclass
class Path:
    """One direction between two hosts."""

    closed_until_s: float = 0.0
    slow_s: float = 0.0
    slow_until_s: float = 0.0


class Network:
    """All paths and connections of a run."""

    def __init__(self, world: World, names: list[str]) -> None:
        self._world = world
        self._random = world.stream("network")
        self._names = names
        self._ends: dict[str, End] = {}
        # The connection that each end considers current, by (own name, peer's name).
        self._held: dict[tuple[str, str], Connection] = {}
        self._dialling: set[tuple[str, str]] = set()
        self._epoch = 0
        self.paths = {(a, b): Path() for a in names for b in names if a != b}
        self.sent = 0

    # What processes do.

    def join(self, end: End) -> None:
        """A process came up: it and its peers dial each other."""
        name = end.process.name
        self._ends[name] = end
        for peer in self._names:
            if peer != name:
                self._held.pop((name, peer), None)
                self._dial(name, peer)

    def leave(self, name: str, *, silently: bool) -> None:
        """A process died; peers learn by a reset, or (its host is gone) by their keepalive."""
        self._ends.pop(name, None)
        for peer in self._names:
            if peer != name:
                connection = self._held.pop((name, peer), None)
                if connection is not None:
                    learn_s = KEEPALIVE_S if silently else self._random.random() * 0.01
                    self._break(connection, {peer: learn_s})

    def send(self, end: End, peer: str, epoch: int | None, frame: bytes) -> bool:
        """Send over the connection of `epoch` (None: the current one); False if it is gone."""
        name = end.process.name
        connection = self._held.get((name, peer))
        if connection is None or name not in connection.notified:
            return False
        if epoch not in (None, connection.epoch):
            return False
        if connection.broken:
            return True  # written into a socket whose other end is gone
        direction = connection.ways[peer]
        if len(direction.frames) >= FRAMES_MAX:
            self.cut(name, peer)
            return False
        self.sent += 1
        direction.frames.append(frame)
        direction.last_s = max(end.process.now_s() + self._delay_s(name, peer), direction.last_s)
        self._arrive_at(direction.last_s, connection, peer)
        return True

    def close(self, end: End, peer: str, epoch: int) -> None:
        """Close a connection from one end, which is notified."""
        connection = self._held.get((end.process.name, peer))
        if connection is not None and connection.epoch == epoch:
            self._break(connection, {end.process.name: 0.0, peer: 0.005})

    # Faults.

    def cut(self, one: str, other: str) -> None:
        """Break the connection between two processes; each learns in its own time."""
        connection = self._held.get((one, other)) or self._held.get((other, one))
        if connection is not None:
            late_s = self._random.choice((0.01, 0.3, KEEPALIVE_S))
            learn = {name: self._random.random() * late_s for name in (one, other)}
            self._break(connection, learn)

    def block(self, pairs: list[tuple[str, str]], until_s: float) -> None:
        """Close paths in the directions named; a connection that stays silent too long breaks."""
        for pair in pairs:
            self.paths[pair].closed_until_s = max(self.paths[pair].closed_until_s, until_s)
            if until_s - self._world.now_s > KEEPALIVE_S:
                self._world.after(KEEPALIVE_S, lambda pair=pair: self._expire(pair))  # type: ignore[misc]

    def open(self, pairs: list[tuple[str, str]]) -> None:
        """Open paths that are closed; what was held back on them is lost with the connection."""
        for one, other in pairs:
            self.paths[one, other].closed_until_s = self._world.now_s
            connection = self._held.get((one, other))
            if connection is not None:
                self._break(connection, {one: 0.001, other: 0.001})

    def slow(self, source: str, target: str, delay_s: float, until_s: float) -> None:
        """Let everything on a path take up to so much longer."""
        path = self.paths[source, target]
        path.slow_s, path.slow_until_s = delay_s, until_s

    def heal(self) -> None:
        """Open all paths, at their usual speed."""
        for pair, path in self.paths.items():
            if path.closed_until_s > self._world.now_s:
                self.cut(*pair)
            path.closed_until_s = path.slow_until_s = self._world.now_s
        self._dialling.clear()
        for pair in self.paths:
            self._dial(*pair)

    # Internals.

    def _delay_s(self, source: str, target: str) -> float:
        path = self.paths[source, target]
        delay_s = 0.0003 + self._random.random() ** 4 * JITTER_S
        if path.slow_until_s > self._world.now_s:
            delay_s += path.slow_s * self._random.random()
        return delay_s

    def _arrive_at(self, when_s: float, connection: Connection, receiver: str) -> None:
        process = connection.ends[receiver].process
        self._world.at(when_s, lambda: self._arrive(connection, receiver), process)

    def _arrive(self, connection: Connection, receiver: str) -> None:
        direction = connection.ways[receiver]
        sender = next(name for name in connection.ends if name != receiver)
        if receiver not in connection.notified or not direction.frames or not direction.still:
            return
        opens_s = self.paths[sender, receiver].closed_until_s
        if opens_s > self._world.now_s:
            direction.last_s = max(direction.last_s, opens_s + 0.001)
            self._arrive_at(opens_s + 0.001, connection, receiver)
            return
        direction.still -= 1
        frame = direction.frames.popleft()
        self._world.note(receiver, f"{len(frame)} bytes from {sender}")
        connection.ends[receiver].receive(sender, connection.epoch, frame)
        if not connection.broken:
            direction.still = FRAMES_MAX

    def _break(self, connection: Connection, learn_s: dict[str, float]) -> None:
        if not connection.broken:
            connection.broken = True
            for direction in connection.ways.values():
                direction.still = self._random.randint(0, len(direction.frames))
        for name, wait_s in learn_s.items():
            process = connection.ends[name].process
            learn = lambda name=name: self._learn(connection, name)  # noqa: E731
            self._world.after(wait_s, learn, process)

    def _learn(self, connection: Connection, name: str) -> None:
        """Notify one end that the connection is gone; it then redials."""
        peer = next(other for other in connection.ends if other != name)
        if self._held.get((name, peer)) is connection:
            del self._held[name, peer]
        if name in connection.notified:
            connection.notified.discard(name)
            self._world.note(name, f"disconnected from {peer}")
            connection.ends[name].down(peer, connection.epoch)
        self._dial(name, peer)

    def _expire(self, pair: tuple[str, str]) -> None:
        if self.paths[pair].closed_until_s > self._world.now_s:
            self.cut(*pair)

    def _dial(self, one: str, other: str) -> None:
        pair = (min(one, other), max(one, other))
        if pair not in self._dialling and one in self._ends and other in self._ends:
            self._dialling.add(pair)
            backoff_s = BACKOFF_S if self._random.random() < 0.2 else DIAL_S
            wait_s = backoff_s * (0.5 + self._random.random())
            self._world.after(wait_s, lambda: self._connect(pair))

    def _connect(self, pair: tuple[str, str]) -> None:
        ends = {name: self._ends.get(name) for name in pair}
        one, other = ends[pair[0]], ends[pair[1]]
        held = [self._held.get(direction) for direction in (pair, pair[::-1])]
        if one is None or other is None or (held[0] is held[1] and held[0] is not None):
            self._dialling.discard(pair)
            return
        opens_s = max(self.paths[direction].closed_until_s for direction in (pair, pair[::-1]))
        opens_s = max(opens_s, one.process.free_at_s, other.process.free_at_s)
        if opens_s > self._world.now_s:
            again_s = opens_s + DIAL_S * self._random.random()
            self._world.at(again_s, lambda: self._connect(pair))
            return
        self._dialling.discard(pair)
        self._epoch += 1
        both = {pair[0]: one, pair[1]: other}
        connection = Connection(self._epoch, both, {name: Direction() for name in pair})
        for name, peer in (pair, pair[::-1]):
            old = self._held.get((name, peer))
            self._held[name, peer] = connection
            establish = lambda name=name, old=old: self._establish(connection, name, old)  # noqa: E731
            self._world.at(self._world.now_s, establish, both[name].process)

    def _establish(self, connection: Connection, name: str, old: Connection | None) -> None:
        """Notify one end of a new connection, which ends its previous one."""
        if old is not None:
            self._break(old, {})
            self._learn(old, name)
        if connection.broken:
            self._learn(connection, name)
            return
        connection.notified.add(name)
        peer = next(other for other in connection.ends if other != name)
        self._world.note(name, f"connected to {peer}")
        connection.ends[name].up(peer, connection.epoch)
