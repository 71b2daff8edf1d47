"""Which pins the members hold, after a host has offered them to three replicas that are stubs."""

import asyncio
from types import SimpleNamespace

import pytest

from kvorum.core.errors import DeadlineError, OverloadedError, UnavailableError
from kvorum.node.control.holders.pins import offer_pins
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import host_pb2
from tests.unit.client.virtual import timed

MEMBERS = tuple(
    Member(f"{zone}{shard}", zone, shard, f"127.0.0.1:{1 + 3 * shard + at}")
    for shard in range(2)
    for at, zone in enumerate("abc")
)
MAP = ClusterMap("test", 1, MEMBERS, SlotMap.even(2))
RECORD = SimpleNamespace(policy=SimpleNamespace(replicas=3))
SLOTS = {b"first": 0, b"other shard": 16_383, b"second": 0}
SILENT = object()


async def offered(**responses):
    """A response is an error, `SILENT` until it is found down, the refused indices, or fields."""
    down = set()

    def peer(member):
        async def call(_method, _request, _timeout_s):
            response = responses.get(member.name, ())
            if response is SILENT:
                down.add(member)
                await asyncio.Event().wait()
            if isinstance(response, Exception):
                raise response
            fields = response if isinstance(response, dict) else {"refused": response}
            return host_pb2.HoldPinsResponse(**fields)

        return SimpleNamespace(call=call, host=SimpleNamespace(HoldPins=None))

    marks = [{"key": key, "slot": slot} for key, slot in SLOTS.items()]
    request, channels = host_pb2.HoldPinsRequest(marks=marks), SimpleNamespace(peer=peer)
    return await offer_pins(request, RECORD, MAP, channels, lambda member: member not in down)


async def taken(**responses):
    return (await offered(**responses)).taken


@timed
async def test_a_pin_is_saved_only_if_every_replica_has_it_on_a_drive():
    both, first = {"saved": [0, 1]}, {"saved": [0]}
    assert (await offered(a0=both, b0=both, c0=first)).saved == {b"first"}
    assert not (await offered(a0=both, b0=both, c0=UnavailableError("down"))).saved


@timed
async def test_a_pin_is_written_if_one_replica_has_it_on_disk():
    refused = {"refused": [0, 1]}
    found = await offered(a0=refused, b0={"saved": [1], "refused": [0]}, c0=refused)
    assert found.written == {b"second"}, "an index is into that member's part"
    assert found.taken == {b"second", b"other shard"}


@pytest.mark.parametrize(
    "failure",
    [DeadlineError("late"), OverloadedError("busy"), UnavailableError("down"), SILENT],
)
@timed
async def test_a_pin_needs_one_replica_that_responds(failure):
    assert await taken(a0=failure, b0=failure) == set(SLOTS)
    assert await taken(a0=failure, b0=failure, c0=failure) == {b"other shard"}
