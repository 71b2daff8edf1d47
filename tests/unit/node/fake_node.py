"""FakeNode: a real engine with a small arena and one namespace, without a server."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar, cast

from kvorum.core import limits
from kvorum.core.checksum import frame_checksums
from kvorum.core.errors import KvorumError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.keys import slot_of
from kvorum.node.control.blocks.put_stream import PutStream
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Effect, Event, Miss, NamespaceId, NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace, Snapshot
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.engine.status import EngineStatus
from kvorum.node.ipc.messages import PromoteCold, SetSynced, SyncDeletes, TakeSnapshots
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.node.runtime.driver import Driver
from kvorum.v1 import cache_pb2, common_pb2
from kvorum.v1.frames import Frame

ReplyT = TypeVar("ReplyT")

MIB: Final = 1 << 20
ROOT: Final = b"\1" * limits.KEY_BYTES
SPACE: Final = NamespaceId("default", "ns")
OPAQUE: Final = Fingerprint(
    model="stand",
    weights_revision="1",
    tokenizer="stand",
    adapter="none",
    kv_dtype="uint8",
    layout="opaque",
    layers=1,
    kv_heads=1,
    head_size=1,
    rope="none",
    tp_size=1,
    pp_size=1,
    cp_size=1,
    block_tokens=16,
    codec_class="lossless",
)


@dataclass(slots=True)
class Time:
    """A time source that advances only when the test advances it."""

    ns: int = 1_700_000_000_000_000_000

    def __call__(self) -> int:
        return self.ns

    def pass_ms(self, ms: int) -> None:
        """Advance the time."""
        self.ns += ms * 1_000_000


class DirectDriver:
    """An `EngineClient` without IPC: it calls the driver directly."""

    def __init__(self, driver: Driver) -> None:
        self.clock = driver.clock
        self.offloader = driver.offloader
        self.view = driver.view
        self.span = driver.span
        self.namespace = driver.namespace
        self.record = driver.engine.namespace
        self.records = driver.engine.namespaces
        self.on_fetch: Callable[[PromoteCold], None] = lambda _: None
        self.on_settle: Callable[[], None] = lambda: None
        self.informed = False
        self._driver = driver

    async def apply(self, event: Event[ReplyT]) -> ReplyT:
        if isinstance(event, TakeSnapshots):
            return cast("ReplyT", self._driver.snapshots(event.namespace, event.keys))
        if isinstance(event, PromoteCold):
            return cast("ReplyT", self.on_fetch(event))
        if isinstance(event, SyncDeletes):
            return cast("ReplyT", self.on_settle())
        if isinstance(event, SetSynced):
            self.informed = True
            return cast("ReplyT", None)
        return self._driver.apply(event)

    async def apply_all(self, events: Sequence[Event[ReplyT]]) -> list[ReplyT | KvorumError]:
        replies: list[ReplyT | KvorumError] = []
        for event in events:
            try:
                replies.append(await self.apply(event))
            except KvorumError as error:
                replies.append(error)
        return replies

    def post(self, event: Event[Any]) -> None:
        self._driver.apply(event)

    async def snapshot(self, namespace: NamespaceId, key: bytes) -> Snapshot | Miss:
        return self._driver.snapshots(namespace, [key])[0]

    async def status(self) -> EngineStatus:
        return self._driver.engine.status()

    async def totals(self) -> EngineStatus:
        return self._driver.engine.totals()


@dataclass(slots=True)
class FakeNode:
    """A driver, its arena, its time source and the effects that the engine emitted.

    Attributes:
        async_driver: the driver, as the control process sees it.
    """

    time: Time
    arena: Arena
    driver: Driver
    async_driver: DirectDriver
    effects: list[Effect] = field(default_factory=list)

    @property
    def open_grants(self) -> int:
        """The number of read and write grants that are still open."""
        status = self.driver.engine.status()
        return status.open_reads + status.open_writes


def fake_node(
    memory: int = 8 * MIB,
    fingerprint: Fingerprint = OPAQUE,
    *,
    spaces: bool = True,
    **settings: Any,
) -> FakeNode:
    """Return a `FakeNode`, with the namespace if `spaces`; `settings` go to the engine."""
    time, arena = Time(), Arena(memory)
    engine = Engine(EngineSettings(capacity_bytes=memory, **settings))
    driver = Driver(engine, arena, Clock(time))
    made = FakeNode(time, arena, driver, DirectDriver(driver))
    made.driver.on_effect = made.effects.append
    if spaces:
        made.driver.apply(ApplyNamespace(NamespaceRecord(SPACE, fingerprint, Policy(2), 1)))
    return made


def item(data: bytes, *sizes: int, key: bytes | None = None, **fields: Any) -> cache_pb2.PutItem:
    """Return the `PutItem` for these bytes; it has one frame unless sizes are given."""
    key = secrets.token_bytes(limits.KEY_BYTES) if key is None else key
    cut = sizes or (len(data),)
    return cache_pb2.PutItem(
        block=common_pb2.BlockRef(key=key, slot=slot_of(key)),
        parent=ROOT,
        parts=1,
        frame_sizes=cut,
        frame_crc32c=frame_checksums(memoryview(data), cut),
        **fields,
    )


def opening(*items: cache_pb2.PutItem) -> cache_pb2.PutOpen:
    """Return the opening message of a store."""
    return cache_pb2.PutOpen(
        namespace=common_pb2.NamespaceRef(name="ns", fingerprint_digest=OPAQUE.digest()),
        items=items,
        writer="stand",
    )


async def take(stream: PutStream, frame: Frame[cache_pb2.PutRequest]) -> None:
    """Pass one message to a store."""

    async def frames() -> AsyncIterator[Frame[cache_pb2.PutRequest]]:
        yield frame

    await stream.receive(frames())


def put_frame(*runs: tuple[int, int, int], payload: bytes) -> Frame[cache_pb2.PutRequest]:
    """Return one message of a store: its chunks as (item, offset, length), and its payload."""
    head = cache_pb2.PutRequest(
        chunks=[cache_pb2.PutChunk(item=i, offset=o, length=n) for i, o, n in runs]
    )
    return Frame(head, memoryview(payload))
