"""Registrations and retirements in every order, against the control group's state machine."""

import asyncio
from dataclasses import replace

import pytest

from kvorum.consensus.machines.command import NO_DEADLINE, Kind, Outcome, header_of
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core.errors import LeaseExpiredError, OutcomeUnknownError
from kvorum.node.member.groups import member_changes
from kvorum.node.member.groups.member_changes import LEASE_MS, RETIRED_POLICY, MemberChange
from kvorum.placement.topology import Member
from tests.unit.consensus.machines.controlling import MEMBERS, Control

NEW = Member("new", "a", 2, "127.0.0.1:7100")


class FakeGroup(Control):
    """Awaits `before_call` ahead of each call. Log time passes only while a lease is awaited."""

    def __init__(self):
        super().__init__(ControlMachine())
        self.before_call = lambda *_: asyncio.sleep(0)

    async def barrier(self, _deadline_s):
        await self.before_call(None, b"", None)

    async def submit(self, kind, body, _deadline_s, *, until_ms=NO_DEADLINE):
        await self.before_call(kind, body, until_ms)
        result = self.run(kind, body, deadline_ms=until_ms)
        if result.outcome is Outcome.LEASE_HELD:
            self.tick(self.machine.clock_ms + LEASE_MS)
        return result

    async def register(self, incarnation, member=NEW, *, only_if_listed=False):
        change = MemberChange(self, 60)
        return (await change.register(member, incarnation, only_if_listed=only_if_listed)).outcome

    async def retire(self, shard=NEW.shard, fence=0):
        return await MemberChange(self, 60).retire(shard, fence)


@pytest.fixture
def group():
    group = FakeGroup().bootstrap()
    assert group.join(1, NEW) is Outcome.OK
    return group


@pytest.mark.parametrize("stalled_call", range(5))
async def test_announcement_that_stalls_at_any_step_does_not_undo_a_retirement(group, stalled_call):
    calls = []

    async def retire_meanwhile(kind, *_):
        calls.append(kind)
        if len(calls) == stalled_call + 1:
            assert await group.retire() == (Outcome.OK, ["new"])

    group.before_call = retire_meanwhile
    await group.register(2, only_if_listed=True)
    assert not group.machine.registry.has_shard(NEW.shard)


async def test_announcement_with_an_unknown_outcome_cannot_apply_after_a_retirement(group):
    in_flight = []

    async def delay_join(kind, body, until_ms):
        if kind is Kind.JOIN_NODE:
            in_flight.append((body, until_ms))
            raise OutcomeUnknownError("no response")

    group.before_call = delay_join
    with pytest.raises(OutcomeUnknownError):
        await group.register(2, only_if_listed=True)
    await group.retire()
    [(body, until_ms)] = in_flight
    assert group.run(Kind.JOIN_NODE, body, deadline_ms=until_ms).outcome is Outcome.LATE


async def test_only_a_new_run_is_admitted_after_a_retirement(group):
    await group.retire()
    assert await group.register(1) is Outcome.FORBIDDEN
    assert await group.register(2) is Outcome.OK
    assert await group.register(1) is Outcome.STALE_INCARNATION


async def test_concurrent_retirements_record_the_runs_of_both_shards(group):
    other = Member("other", "a", 3, "127.0.0.1:7101")
    await group.register(1, other)
    await asyncio.gather(group.retire(), group.retire(other.shard))
    assert [await group.register(1, one) for one in (NEW, other)] == [Outcome.FORBIDDEN] * 2


async def test_only_the_latest_retired_runs_are_kept(group, monkeypatch):
    monkeypatch.setattr(member_changes, "RETIRED_RUNS_MAX", 2)
    for incarnation in range(1, 5):
        await group.register(incarnation)
        await group.retire()
    assert len(group.machine.values.policies.get(RETIRED_POLICY.encode()).value) == 16
    assert await group.register(4) is Outcome.FORBIDDEN


async def test_retired_runs_keep_the_format_of_release_0_6(group):
    await group.retire()
    assert group.machine.values.policies.get(b"cluster/retired").value.hex() == "e025a3d616985e38"


async def test_members_of_a_shard_that_was_not_retired_still_register(group):
    member = MEMBERS[-1]
    await group.register(1, member)
    assert (await group.retire(member.shard))[0] is Outcome.FORBIDDEN
    assert await group.register(1, member, only_if_listed=True) is Outcome.OK
    moved = replace(member, address="127.0.0.1:7102")
    assert await group.register(2, moved, only_if_listed=True) is Outcome.OK
    assert moved in group.machine.registry.members()
    assert not len(group.machine.leases.table)


async def test_autoscaler_that_has_lost_its_lease_retires_nothing(group):
    with pytest.raises(LeaseExpiredError):
        await group.retire(fence=7)
    assert group.machine.registry.has_shard(NEW.shard)


async def test_registration_before_the_bootstrap_writes_nothing():
    group = FakeGroup()
    assert await group.register(1, only_if_listed=True) is Outcome.NOT_FOUND
    assert not group.commands


async def test_announcement_uses_only_commands_of_the_first_release(group):
    assert await group.register(2, only_if_listed=True) is Outcome.OK
    assert max(header_of(command).kind for _, command in group.commands) <= Kind.CANCEL_MOVES
