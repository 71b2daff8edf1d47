"""Real engines as a host and its members, which exchange pins through `hold_pins`."""

import asyncio
import contextlib
import time
from itertools import count
from types import SimpleNamespace
from unittest import mock

from kvorum.core.errors import KvorumError
from kvorum.node.control.holders import pins
from kvorum.node.engine.events.base import Policy
from kvorum.node.engine.events.blocks import ApplyNamespace, EndRead, Stat
from kvorum.node.engine.events.cluster import FindSavedPins, SetPinDisk, StampPins
from kvorum.node.engine.events.tiers import BeginDemote, NewCopy, SetCold
from kvorum.node.host.pins import PinHandoff
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import host_pb2
from tests.unit.node.engine.prompts import PAGE, key_of, record, words
from tests.unit.node.engine.steps import put
from tests.unit.node.member.replication.test_pins import DIGEST, Node

RECORD = record("chat", policy=Policy(replicas=2, on_hosts=True), revision=2)
SPACE = RECORD.id
CALL_S = 8.0
_HANDLES = count(1)


class Holder(Node):
    """It is its own driver and `RemoteBlocks`. With `disk_blocks`, it is a member.

    Attributes:
        disk: what each wait for the disk does: True writes, False does not, and an error is raised.
    """

    def __init__(self, disk_blocks=None, **limit):
        super().__init__(copies_only_pins=disk_blocks is not None, **limit)
        self.disk, self.is_up, self.copied = True, True, []
        self.source, self.words = None, {}
        self.handle(ApplyNamespace(RECORD))
        if disk_blocks is not None:
            self.set_disk(disk_blocks)

    def set_disk(self, blocks):
        self.handle(SetPinDisk(blocks * 2 * PAGE))  # each copy has a header

    def store(self, prompt):
        self.words |= {key_of(word): word for word in words(prompt)}
        return super().store(prompt)

    def records(self):
        return self.engine.namespaces()

    async def totals(self):
        return self.engine.totals()

    async def apply(self, event):
        if isinstance(event, FindSavedPins):
            if isinstance(self.disk, KvorumError):
                raise self.disk
            if self.disk:
                self.write_pins()
        return self.handle(event)

    def write_pins(self):
        batch = self.handle(BeginDemote(1 << 30, 256, only_pinned=True))
        if batch.grant_id:
            copies = [NewCopy(x.block.key, x.block.group, next(_HANDLES)) for x in batch.blocks]
            self.handle(SetCold(SPACE, copies))
            self.handle(EndRead(batch.grant_id))

    async def describe_own(self, known, keys, _lease_ms):
        return self.handle(Stat(known.id, DIGEST, tuple(keys)))

    async def copy(self, known, slots, _source):
        stats = await self.describe_own(known, slots, 0)
        for key, stat in zip(slots, stats, strict=True):
            if stat.miss:
                word = self.source.words[key]
                put(self.engine, "chat", word, now_ms=self.now_ms())  # a full arena refuses it
                self.copied.append(word)

    async def hold(self, _method, request, _timeout_s):
        with mock.patch.object(pins, "remaining_s", return_value=CALL_S):
            return await pins.hold_pins(request, RECORD, self, self)


class Site:
    """A host, and the replicas of all its pins."""

    def __init__(self, *replicas):
        self.host = Holder(capacity_bytes=64 * PAGE)
        nodes = {
            Member(f"{zone}0", zone, 0, f"127.0.0.1:{port}"): replica
            for port, (zone, replica) in enumerate(zip("ab", replicas, strict=False), 1)
        }
        for replica in replicas:
            replica.source = self.host

        def peer(member):
            return SimpleNamespace(call=nodes[member].hold, host=SimpleNamespace(HoldPins=None))

        identity = SimpleNamespace(map_digest=b"")
        self.handoff = PinHandoff(
            host_pb2.Host(name="gpu", incarnation=1),
            SimpleNamespace(driver=self.host, lifecycle=SimpleNamespace(identity=identity)),
            SimpleNamespace(map=ClusterMap("test", 1, tuple(nodes), SlotMap.even(1))),
            SimpleNamespace(peer=peer),
            SimpleNamespace(is_reachable=lambda member: nodes[member].is_up),
            SimpleNamespace(confirmed_s=0.0),
        )

    def stamp(self, prompt):
        keys = tuple(map(key_of, words(prompt)))
        return self.host.store(prompt).handle(StampPins(SPACE, keys, 0))[1]

    async def write(self, marks):
        await self.handoff.write(RECORD, marks, time.monotonic() + CALL_S)

    async def pin(self, prompt):
        await self.write(self.stamp(prompt))

    @contextlib.asynccontextmanager
    async def offering_restored(self):
        task = asyncio.create_task(self.handoff.offer_restored())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])
