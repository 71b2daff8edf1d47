"""A host's streams, and the load that its lookups put on slow members."""

import asyncio
from contextlib import closing
from types import SimpleNamespace

import grpc.aio
import pytest

from kvorum.core.errors import OverloadedError, UnavailableError
from kvorum.node.control.holders.locator import Locator
from kvorum.node.host.link import ENGINE_CALLS_MAX, MemberLinks
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import common_pb2, host_pb2

MEMBER = Member("a0", "a", 0, "127.0.0.1:1")
HOLDER = host_pb2.Host(name="holder")
RECORD = SimpleNamespace(id=("t", "n"), created=1, policy=SimpleNamespace(prefer_latency=False))


class HeldMember:
    """Stands in for the channels and the RPC. It responds only in `answer`."""

    def __init__(self):
        self.requests = asyncio.Queue()
        self.responses = asyncio.Queue()
        self.write, self.read = self.requests.put, self.responses.get
        self.cancel = lambda: None
        self.links = MemberLinks(host_pb2.Host(name="own"), common_pb2.RequestContext(), self)

    def peer(self, member):
        directory = SimpleNamespace(Attach=lambda **_: self)
        return SimpleNamespace(name=member.name, metadata=(), directory=directory)

    def answer(self, request):
        found = host_pb2.LocateResponse(hosts=[HOLDER], holders=[1])
        results = [host_pb2.HostResult(id=call.id, locate=found) for call in request.calls]
        self.responses.put_nowait(host_pb2.AttachResponse(results=results))

    def call(self, **request):
        return asyncio.ensure_future(self.links.call(MEMBER, host_pb2.HostCall(**request), 60))


async def test_lookups_share_a_message_and_abandoned_ones_still_count_toward_the_limit():
    member = HeldMember()
    control = SimpleNamespace(map=ClusterMap("test", 1, (MEMBER,), SlotMap.even(1)))
    locator = Locator(lambda: control.map, member.links)
    with closing(member.links):
        abandoned = asyncio.gather(*(locator.furthest(RECORD, [bytes(32)], ()) for _ in range(99)))
        lookups = await member.requests.get()
        assert len(lookups.calls) == ENGINE_CALLS_MAX
        abandoned.cancel()
        await asyncio.gather(abandoned, return_exceptions=True)
        with pytest.raises(OverloadedError):
            await member.call(locate={})

        poll = member.call(sync={})
        member.answer(lookups)
        member.answer(await member.requests.get())
        await poll
        later = asyncio.ensure_future(locator.furthest(RECORD, [bytes(32)], ()))
        member.answer(await member.requests.get())
        assert await later == HOLDER


async def test_the_end_of_a_stream_fails_its_calls_and_the_next_call_opens_another():
    member = HeldMember()
    with closing(member.links):
        for _ in range(2):
            first = member.call(sync={})
            assert (await member.requests.get()).host.name == "own"
            second = member.call(locate={})
            assert not (await member.requests.get()).HasField("host")
            member.responses.put_nowait(grpc.aio.EOF)
            for call in (first, second):
                with pytest.raises(UnavailableError, match="the stream has ended"):
                    await call
