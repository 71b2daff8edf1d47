"""Simulated clients: each runs one operation at a time, retries it, and records the result."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum

from tests.sim.requests import Answer, Op, Request, Verdict
from tests.sim.world import Event, World

ATTEMPT_S = 2.0
GIVE_UP_S = 6.0
HOP_S = 0.004
NS = 1_000_000_000


class Outcome(Enum):
    """How an operation ended for its client."""

    OK = "ok"
    FAIL = "fail"
    UNKNOWN = "unknown"


@dataclass
class Operation:
    """One operation as its client saw it; without a completion it is open forever.

    Attributes:
        maybe: whether some attempt ended without a definite refusal.
        over: whether the client abandoned it; until then an attempt may be in flight.
    """

    request: Request
    invoke_s: float
    complete_s: float | None = None
    outcome: Outcome = Outcome.UNKNOWN
    answer: Answer | None = None
    maybe: bool = False
    over: bool = False


@dataclass
class Client:
    """One client. `ask(node, request, reply)` sends a request to a node that may never respond."""

    world: World
    number: int
    nodes: list[str]
    ask: Callable[[str, Request, Callable[[Answer], None]], None]
    keys: int
    think_s: float
    may_read: bool = True
    may_retry: bool = True
    only_reads: bool = False
    history: list[Operation] = field(default_factory=list)
    stopped: bool = False
    _sequence: int = 0
    _target: str = ""
    _timer: Event | None = None
    _versions: dict[int, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.random = self.world.stream(f"client-{self.number}")
        self._target = self.random.choice(self.nodes)

    def next(self) -> None:
        """Wait for the think time, then send the next request."""
        if not self.stopped:
            self.world.after(self.random.expovariate(1 / self.think_s), self._begin)

    def _begin(self) -> None:
        if self.stopped:
            return
        request = self._draw()
        operation = Operation(request, self.world.now_s)
        self.history.append(operation)
        self._attempt(operation)

    def _draw(self) -> Request:
        self._sequence += 1
        rnd, key = self.random, self.random.randrange(self.keys)
        value = self.number << 32 | self._sequence
        draw = rnd.random()
        op = Op.PUT
        if self.only_reads:
            op = Op.READ
        elif self.may_read:
            op = Op.READ if draw < 0.35 else Op.CAS if draw < 0.6 else op
            op = Op.DELETE if draw > 0.93 else op
        expected = self._versions.get(key, 0) if op is Op.CAS else 0
        return Request(self.number, self._sequence, op, key, value, expected)

    def _attempt(self, operation: Operation) -> None:
        settled = [False]

        def once(answer: Answer) -> None:
            if not settled[0]:
                settled[0] = True
                self._answered(operation, answer)

        # Timeouts vary between clients: some retry while the first attempt is still in flight.
        wait_s = 0.3 + ATTEMPT_S * self.random.random() ** 2
        self._timer = self.world.after(wait_s, lambda: once(Answer(Verdict.UNKNOWN)))
        self.ask(self._target, operation.request, once)

    def _answered(self, operation: Operation, answer: Answer) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if answer.verdict is Verdict.DONE:
            self._done(operation, answer)
            return
        operation.maybe |= answer.verdict is Verdict.UNKNOWN
        self._target = answer.hint or self.random.choice(self.nodes)
        late = self.world.now_s - operation.invoke_s > GIVE_UP_S * self.random.random()
        if late or self.stopped or not self.may_retry:
            # A write that one attempt left unknown stays unknown, whatever later attempts return.
            operation.over = True
            self.next()
        else:
            self.world.after(0.01 + 0.05 * self.random.random(), lambda: self._attempt(operation))

    def _done(self, operation: Operation, answer: Answer) -> None:
        operation.complete_s = self.world.now_s
        operation.answer = answer
        operation.outcome = Outcome.OK if answer.ok else Outcome.FAIL
        self._versions[operation.request.key] = answer.version
        self.world.note(f"client-{self.number}", f"{operation.request.op.name} at {answer.at}")
        self.next()
