"""Session: each command takes effect once, and an uncertain outcome is reported as unknown.

Method: a real state machine behind a network that loses requests and responses as scripted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.commands import set_quota
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.sessions import SESSION_MS
from kvorum.core.errors import (
    InvalidArgumentError,
    NotLeaderError,
    OutcomeUnknownError,
    OverloadedError,
    UnavailableError,
)
from kvorum.node.member.groups.replica import Session

DEADLINE_S = 30.0

Fault = Callable[["Net", bytes], bytes]


class Net:
    """Applies commands; each listed fault affects one proposal, and later proposals succeed."""

    def __init__(self, *faults: Fault) -> None:
        self.machine = ControlMachine()
        self.faults = list(faults)
        self.proposed = 0
        self.session = Session(self.propose, lambda: self.machine.clock_ms)

    def apply(self, command: bytes) -> bytes:
        return self.machine.apply(self.machine.applied + 1, command)

    async def propose(self, command: bytes, _ends_s: float) -> bytes:
        self.proposed += 1
        await asyncio.sleep(0)
        if self.faults:
            return self.faults.pop(0)(self, command)
        return self.apply(command)

    async def submit(
        self, kind: Kind, body: bytes, deadline_s: float = DEADLINE_S, until_ms: int | None = None
    ) -> Outcome:
        ends_s = asyncio.get_running_loop().time() + deadline_s
        return (await self.session.submit(kind, body, ends_s, until_ms)).outcome

    @property
    def changes(self) -> int:
        return self.machine.revision


def passes(net: Net, command: bytes) -> bytes:
    return net.apply(command)


def request_lost(net: Net, command: bytes) -> bytes:  # noqa: ARG001
    raise OutcomeUnknownError("no answer came")


def response_lost(net: Net, command: bytes) -> bytes:
    net.apply(command)
    raise OutcomeUnknownError("no answer came")


def no_leader(net: Net, command: bytes) -> bytes:  # noqa: ARG001
    raise NotLeaderError("somebody else leads", leader="b")


def busy(net: Net, command: bytes) -> bytes:  # noqa: ARG001
    raise OverloadedError("too much waits")


SET = set_quota("tenant", 5)


@pytest.mark.parametrize(
    "faults",
    [
        (),
        (no_leader, passes, no_leader, no_leader),
        (response_lost, response_lost),
        (passes, request_lost, request_lost),
        (passes, response_lost, no_leader, response_lost),
        (passes, response_lost, busy),
    ],
)
async def test_command_takes_effect_once_despite_lost_requests_and_responses(
    faults: tuple[Fault, ...],
) -> None:
    net = Net(*faults)
    assert await net.submit(Kind.SET_QUOTA, SET) is Outcome.OK
    assert net.changes == 1
    assert not net.faults


async def test_deadline_after_lost_requests_raises_outcome_unknown() -> None:
    net = Net(passes, *[request_lost] * 100)
    with pytest.raises(OutcomeUnknownError):
        await net.submit(Kind.SET_QUOTA, SET, 0.2)


async def test_deadline_without_a_leader_is_a_definite_failure() -> None:
    net = Net(passes, *[no_leader] * 100)
    with pytest.raises(UnavailableError) as caught:
        await net.submit(Kind.SET_QUOTA, SET, 0.2)
    assert not isinstance(caught.value, OutcomeUnknownError)
    assert caught.value.field == "group"
    assert net.changes == 0


async def test_overloaded_group_fails_the_command_without_a_retry() -> None:
    net = Net(passes, busy)
    with pytest.raises(OverloadedError):
        await net.submit(Kind.SET_QUOTA, SET)
    assert net.proposed == 2


async def test_expired_session_is_reopened() -> None:
    net = Net()
    assert await net.submit(Kind.SET_QUOTA, SET) is Outcome.OK
    net.machine.sessions.expire(net.machine.clock_ms + SESSION_MS + 1)
    assert await net.submit(Kind.SET_QUOTA, set_quota("tenant", 6)) is Outcome.OK
    assert net.changes == 2


@pytest.mark.parametrize("ahead_ms", [-50_000, 50_000])
async def test_session_opens_despite_clock_skew_between_node_and_group(
    ahead_ms: int,
) -> None:
    net = Net()
    net.machine.clock_ms = 1_000_000
    net.session = Session(net.propose, lambda: net.machine.clock_ms + ahead_ms)
    await net.session._open(asyncio.get_running_loop().time() + DEADLINE_S)


async def test_session_expiry_after_a_lost_response_raises_outcome_unknown() -> None:
    def forgets(net: Net, command: bytes) -> bytes:
        net.apply(command)
        net.machine.sessions.expire(net.machine.clock_ms + SESSION_MS + 1)
        raise OutcomeUnknownError("no answer came")

    net = Net(passes, forgets)
    with pytest.raises(OutcomeUnknownError):
        await net.submit(Kind.SET_QUOTA, SET)
    assert net.changes == 1


async def test_command_past_its_time_limit_takes_no_effect() -> None:
    net = Net()
    assert await net.submit(Kind.SET_QUOTA, SET) is Outcome.OK
    net.machine.clock_ms = 10_000
    with pytest.raises(UnavailableError):
        await net.submit(Kind.SET_QUOTA, set_quota("tenant", 6), until_ms=9_999)
    assert net.changes == 1


async def test_malformed_or_unknown_command_is_refused() -> None:
    net = Net()
    with pytest.raises(InvalidArgumentError):
        await net.submit(Kind.SET_QUOTA, b"no quota")
    with pytest.raises(InvalidArgumentError):
        await net.submit(Kind.COMMIT, b"")  # of another machine


async def test_many_commands_share_one_session() -> None:
    net = Net(response_lost)
    bodies = [set_quota(f"tenant-{number}", 5) for number in range(200)]
    outcomes = await asyncio.gather(*(net.submit(Kind.SET_QUOTA, body) for body in bodies))
    assert set(outcomes) == {Outcome.OK}
    assert (net.changes, len(net.machine.sessions)) == (200, 1)


async def test_a_refusal_after_a_lost_response_is_not_definite() -> None:
    def rejects(_net: Net, _command: bytes) -> bytes:
        raise InvalidArgumentError("wrong map")

    net = Net(passes, response_lost, *[rejects] * 100)
    with pytest.raises(OutcomeUnknownError):
        await net.submit(Kind.TICK, b"", 0.1)
