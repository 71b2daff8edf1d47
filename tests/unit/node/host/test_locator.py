"""The load that a host's lookups put on slow members."""

import asyncio
from collections import Counter
from types import SimpleNamespace

from kvorum.node.host.locator import CALLS_MAX, Locator
from kvorum.placement import ClusterMap, Member, SlotMap
from kvorum.v1 import host_pb2

MEMBERS = tuple(Member(f"{zone}0", zone, 0, f"127.0.0.1:{ord(zone)}") for zone in "abc")
HOLDER = host_pb2.Host(name="holder")
RECORD = SimpleNamespace(id=("t", "n"), created=1, policy=SimpleNamespace(prefer_latency=False))


class HeldChannels:
    """Members that respond once `released` is set."""

    def __init__(self):
        self.received = Counter()
        self.all_asked = asyncio.Event()
        self.released = asyncio.Event()

    def peer(self, member):
        async def call(*_):
            self.received[member] += 1
            if len(self.received) == len(MEMBERS):
                self.all_asked.set()
            await self.released.wait()
            return host_pb2.LocateResponse(hosts=[HOLDER], holders=[1])

        return SimpleNamespace(call=call, directory=SimpleNamespace(Locate=None))


async def test_hedged_and_cancelled_lookups_do_not_lengthen_a_members_queue():
    channels = HeldChannels()
    node = SimpleNamespace(lifecycle=SimpleNamespace(identity=SimpleNamespace(map_digest=b"")))
    control = SimpleNamespace(map=ClusterMap("test", 1, MEMBERS, SlotMap.even(1)))
    locator = Locator(node, host_pb2.Host(name="own"), control, channels, lambda _: True)

    def look_up():
        return asyncio.gather(*(locator.furthest(RECORD, [bytes(32)], ()) for _ in range(50)))

    abandoned = look_up()
    await channels.all_asked.wait()
    abandoned.cancel()
    await asyncio.gather(abandoned, return_exceptions=True)
    waiting = look_up()
    await asyncio.wait([waiting], timeout=0.2)
    assert channels.received == dict.fromkeys(MEMBERS, CALLS_MAX)
    channels.released.set()
    assert await waiting == [HOLDER] * 50
