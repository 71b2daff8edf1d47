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
    """A response is an error, `SILENT` until it is found down, or the saved indices."""
    down = set()

    def peer(member):
        async def call(_method, request, _timeout_s):
            response = responses.get(member.name, range(len(request.marks)))
            if response is SILENT:
                down.add(member)
                await asyncio.Event().wait()
            if isinstance(response, Exception):
                raise response
            return host_pb2.HoldPinsResponse(saved=response)

        return SimpleNamespace(call=call, host=SimpleNamespace(HoldPins=None))

    marks = [{"key": key, "slot": slot} for key, slot in SLOTS.items()]
    request, channels = host_pb2.HoldPinsRequest(marks=marks), SimpleNamespace(peer=peer)
    return await offer_pins(request, RECORD, MAP, channels, lambda member: member not in down, 30.0)


@timed
async def test_a_pin_is_pending_until_every_replica_that_responds_has_written_it():
    assert (await offered(c0=[0])).pending == {b"second"}
    assert not (await offered(c0=UnavailableError("down"))).pending


@timed
async def test_a_pin_is_written_if_one_replica_has_it_on_disk():
    found = await offered(a0=[], b0=[1], c0=[])
    assert found.written == {b"second", b"other shard"}, "an index is into that member's part"


@pytest.mark.parametrize(
    "failure",
    [DeadlineError("late"), OverloadedError("busy"), UnavailableError("down"), SILENT],
)
@timed
async def test_a_pin_needs_one_replica_that_responds(failure):
    assert (await offered(a0=failure, b0=failure)).written == set(SLOTS)
    found = await offered(a0=failure, b0=failure, c0=failure)
    assert (found.written, len(found.errors[b"first"])) == ({b"other shard"}, 3)
