"""A process that can be killed between any two effects, stopped, and given a clock that is wrong.

`Host` is what outlives a crash: the name, the clock, the disk. `Process` is one incarnation on it.
Each effect of a process (a disk operation, a send, a callback) passes `Process.point`; a process
that is doomed dies there, by an exception that no handler of the program under test catches.
"""

from __future__ import annotations

import math
import random
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field

from tests.sim.disk import SimDisk
from tests.sim.loop import SimLoop
from tests.sim.world import World

EPOCH_MS = 1_750_000_000_000
_running: list[Process] = []


def running() -> Process:
    """The process whose event this is: for code under test that has no context of its own."""
    return _running[-1]


def _place(error: BaseException) -> str:
    frames = traceback.extract_tb(error.__traceback__)
    return " < ".join(f"{frame.name}:{frame.lineno}" for frame in reversed(frames[-4:]))


class CrashedError(BaseException):
    """The process died here. Not an `Exception`: no program catches its own death."""


@dataclass
class HostClock:
    """A clock that drifts, and a wall clock that jumps besides."""

    rate: float = 1.0
    jump_ms: int = 0
    _base_true_s: float = 0.0
    _base_local_s: float = 1000.0

    def monotonic_s(self, true_s: float) -> float:
        """Local monotonic time: never backwards, at its own rate."""
        return self._base_local_s + (true_s - self._base_true_s) * self.rate

    def wall_ms(self, true_s: float) -> int:
        """Local wall time in milliseconds since 1970: may jump either way."""
        return EPOCH_MS + self.jump_ms + int(self.monotonic_s(true_s) * 1000)

    def drift(self, true_s: float, rate: float) -> None:
        """Change the rate from now on."""
        self._base_local_s = self.monotonic_s(true_s)
        self._base_true_s = true_s
        self.rate = rate


@dataclass
class Process:
    """One incarnation of a node: its event loop, its effects so far, its death."""

    world: World
    name: str
    clock: HostClock
    disk: SimDisk
    random: random.Random
    on_crash: Callable[[Process], None] = lambda _: None
    on_error: Callable[[Process, str], None] = lambda _process, _text: None
    dead: bool = False
    effects: int = 0
    doomed_at: int = -1
    free_at_s: float = 0.0
    slept_until_s: float = -math.inf
    lag_s: float = 0.0
    loop: SimLoop = field(init=False)

    def __post_init__(self) -> None:
        self.loop = SimLoop(self)

    @property
    def gone(self) -> bool:
        """Whether it is dead."""
        return self.dead

    def now_s(self) -> float:
        """True time as this process sees it: what it waited for inside this event is over."""
        return self.world.now_s + self.lag_s

    def monotonic_s(self) -> float:
        """Its monotonic clock."""
        return self.clock.monotonic_s(self.world.now_s + self.lag_s)

    def wall_ms(self) -> int:
        """Its wall clock."""
        return self.clock.wall_ms(self.world.now_s + self.lag_s)

    def run(self, call: Callable[[], None]) -> None:
        """Run one event inside this process; its death ends the event, not the world."""
        self.lag_s = 0.0
        _running.append(self)
        try:
            call()
        except CrashedError:
            if not self.dead:
                raise
        except Exception as error:  # noqa: BLE001 - whatever a program lets out ends it
            self.on_error(self, f"{error!r} at {_place(error)}")
            self.kill()
        finally:
            _running.pop()
        if self.lag_s:
            self.free_at_s = max(self.free_at_s, self.world.now_s + self.lag_s)
            self.lag_s = 0.0

    def block(self, wait_s: float) -> None:
        """Be busy for so long, as in a blocking system call."""
        self.lag_s += wait_s

    def pause(self, until_s: float) -> None:
        """Stop, as by SIGSTOP: its timers are late, its sockets fill, its memory stays."""
        self.free_at_s = max(self.free_at_s, until_s)
        self.slept_until_s = self.free_at_s

    def slept_since(self, span_s: float) -> bool:
        """Whether it was stopped within the last `span_s`."""
        return self.slept_until_s > self.world.now_s - span_s

    def doom(self, effects: int) -> None:
        """Let it die at the n-th effect from now."""
        self.doomed_at = self.effects + max(1, effects)

    def point(self, what: str) -> None:
        """Pass a point between two effects; die here if doomed.

        Raises:
            CrashedError: here it ends, or it has ended before.
        """
        if self.dead:
            raise CrashedError(self.name)
        self.effects += 1
        if self.effects == self.doomed_at:
            self.world.note(self.name, f"dies before: {what}")
            self.kill()
            raise CrashedError(self.name)

    def kill(self) -> None:
        """Die at once: whatever it was about to do does not happen."""
        if not self.dead:
            self.dead = True
            self.free_at_s = math.inf
            self.on_crash(self)
            self.world.at(self.world.now_s, self.loop.bury)
