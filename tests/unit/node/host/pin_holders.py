"""Real engines as hosts and members, which exchange pins through `hold_pins` in virtual time."""

import asyncio
import contextlib
import time
from collections import Counter
from types import SimpleNamespace
from unittest import mock

from kvorum.node.control.holders import pins
from kvorum.node.engine.events.base import NamespaceId, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace, Pin, Stat
from kvorum.node.engine.events.cluster import FindSavedPins
from kvorum.node.host.pins import PinHandoff
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import host_pb2
from tests.unit.node.engine.prompts import key_of, record, slot
from tests.unit.node.engine.steps import put
from tests.unit.node.member.replication.test_pins import DIGEST, Node

MEMBER = Member("a0", "a", 0, "127.0.0.1:1")
ABSENT = Member("b0", "b", 0, "127.0.0.1:2")
WORDS = {key_of(word): word for word in ("a", "ab", "abc", "x", "xy", "p", "pq")}
ON_HOSTS = Policy(replicas=2, on_hosts=True)
RECORD = record("chat", policy=ON_HOSTS, revision=2)
SPACE = RECORD.id


class Holder(Node):
    """It is its own driver and `RemoteBlocks`. If its disk works, it saves a pin at once."""

    def __init__(self, *, disk_works=True, **limit):
        super().__init__(**limit)
        self.disk_works, self.copied = disk_works, []
        self.requests = Counter()
        self.handle(ApplyNamespace(RECORD))

    def records(self):
        return self.engine.namespaces()

    def pin_in(self, name, *, pinned=True):
        """Create another namespace, and pin or unpin "a" there."""
        other = record(name, policy=ON_HOSTS)
        self.handle(ApplyNamespace(other))
        put(self.engine, name, "a", now_ms=self.now_ms())
        self.handle(Pin(other.id, DIGEST, (key_of("a"),), pinned, (slot("a"),)))

    async def apply(self, event):
        self.requests[type(event)] += 1
        if self.disk_works and isinstance(event, FindSavedPins):
            known = self.namespace(event.namespace)
            stats = await self.describe_own(known, [mark.key for mark in event.marks], 0)
            return [at for at, stat in enumerate(stats) if stat.pinned]
        return self.handle(event)

    async def apply_all(self, batch):
        return [self.handle(event) for event in batch]

    async def describe_own(self, known, keys, _lease_ms):
        return self.handle(Stat(known.id, DIGEST, tuple(keys)))

    async def copy(self, known, slots, _source):
        for key in slots:
            self.copied.append(WORDS[key])
            put(self.engine, known.id.name, WORDS[key], now_ms=self.now_ms())

    async def hold(self, _method, request, _timeout_s):
        with mock.patch.object(pins, "remaining_s", return_value=8.0):
            name = NamespaceId(request.blocks.tenant, request.blocks.namespace)
            self.handle(ApplyNamespace(record(name.name, policy=ON_HOSTS)))
            response = await pins.hold_pins(request, self.namespace(name), self, self)
            await pins.save_pins(request, self.namespace(name), self, response)
            return response

    def stub(self):
        return SimpleNamespace(call=self.hold, host=SimpleNamespace(HoldPins=None))


class Site:
    """A host and a member. The host keeps its pins while a second member is down."""

    def __init__(self, host, member, *, is_degraded=True):
        members = (MEMBER, ABSENT) if is_degraded else (MEMBER,)
        self.host, self.member, self.incarnation = host, member, 0
        self.changes = SimpleNamespace(confirmed_s=0.0)
        identity = SimpleNamespace(map_digest=b"")
        self.handoff = PinHandoff(
            host_pb2.Host(name="gpu", incarnation=1),
            SimpleNamespace(driver=host, lifecycle=SimpleNamespace(identity=identity)),
            SimpleNamespace(map=ClusterMap("test", 1, members, SlotMap.even(1))),
            SimpleNamespace(peer=lambda _: self.member.stub()),
            SimpleNamespace(is_reachable=lambda one: one is MEMBER and self.member is not None),
            self.changes,
        )

    def restart_member(self):
        self.member = Holder()
        self.incarnation += 1
        response = host_pb2.SyncResponse(answerer={"incarnation": self.incarnation})
        self.handoff.on_response(MEMBER, response)

    def catch_up(self):
        self.changes.confirmed_s = time.monotonic()

    async def pin(self, prompt):
        self.host.store(prompt).pin(*(prompt[: end + 1] for end in range(len(prompt))))
        await self.handoff.send_new().wait()


@contextlib.asynccontextmanager
async def running(work):
    task = asyncio.create_task(work.run())
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
