"""Three zones in this process: real stores, real gRPC between them, and one log that always agrees.

The log stands in for the consensus group: every command is applied to all machines that are not cut
off, at once. The strong tier around it is production code.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self, cast

import grpc.aio

from kvorum.consensus.interface import AppliedThrough
from kvorum.consensus.machines.command import Kind, Proposal, Result
from kvorum.consensus.machines.control.namespaces import NamespaceEntry, NamespacePolicy
from kvorum.consensus.machines.shard.commands import Ownership, slot_bits
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.core.checksum import crc32c
from kvorum.core.errors import KvorumError, OutcomeUnknownError, UnavailableError
from kvorum.core.limits import SLOTS
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.group import Group
from kvorum.node.member.strong.context import StrongContext
from kvorum.node.member.strong.get import StrongGet
from kvorum.node.member.strong.peer_client import PeerClient
from kvorum.node.member.strong.peer_service import StrongService
from kvorum.node.member.strong.put import Stored
from kvorum.node.member.strong.store.payload_store import PayloadStore
from kvorum.node.member.strong.tier import StrongTier
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2, common_pb2
from kvorum.v1.frames import Frame, generic_only, serve_strong_frames

NAMESPACE = NamespaceEntry(
    7, "t", "n", b"fingerprint", NamespacePolicy(2, tier=2), revision=1, created=1, generation=1
)
KEY = bytes(range(64))


class Log:
    """The log shared by all zones.

    Attributes:
        clock_ms: the log's clock.
        lost: how many of the next commands are applied without a response.
    """

    def __init__(self) -> None:
        self.machines: list[ShardMachine] = []
        self.cut: set[int] = set()
        self.entries: list[bytes] = []
        self.clock_ms = 1_000
        self.lost = 0

    def run(self, kind: Kind, body: bytes, until_ms: int = 2**64 - 1) -> Result:
        proposal = Proposal(stamp_ms=self.clock_ms, deadline_ms=until_ms)
        self.entries.append(proposal.command(kind, body))
        results = [self._catch_up(at) for at in range(len(self.machines)) if at not in self.cut]
        return Result.decode(results[0])

    def _catch_up(self, at: int) -> bytes:
        result, machine = b"", self.machines[at]
        for index in range(machine.applied, len(self.entries)):
            result = machine.apply(index + 1, self.entries[index])
        return result

    def heal(self, at: int) -> None:
        self.cut.discard(at)
        self._catch_up(at)

    def pass_time(self, ms: int) -> None:
        self.clock_ms += ms
        self.run(Kind.TICK, b"")


class FakeGroup:
    name = "shard-0"

    def __init__(self, log: Log, at: int) -> None:
        self.machine = log.machines[at]
        self._log = log
        self._at = at
        self.callbacks: list[Callable[[Any], None]] = []

    @property
    def now_ms(self) -> int:
        return self._log.clock_ms

    @property
    def is_leader(self) -> bool:
        return self._at == 0

    def leader(self) -> str | None:
        return None if self._at in self._log.cut else "n00"

    def subscribe(self, callback: Callable[[Any], None]) -> Callable[[], None]:
        self.callbacks.append(callback)
        return lambda: self.callbacks.remove(callback)

    async def barrier(self, _deadline_s: float) -> None:
        self._check()

    async def submit(
        self,
        kind: Kind,
        body: bytes,
        _deadline_s: float,
        *,
        until_ms: int | None = None,
        write: None = None,
    ) -> Result:
        assert write is None
        self._check()
        result = self._log.run(kind, body, until_ms or self._log.clock_ms + 10_000)
        for callback in self.callbacks:
            callback(AppliedThrough(len(self._log.entries)))
        if self._log.lost:
            self._log.lost -= 1
            raise OutcomeUnknownError("no answer came")
        return result

    def _check(self) -> None:
        if self._at in self._log.cut:
            raise UnavailableError("no leader", field="group")


class Zone:
    tier: StrongTier
    context: StrongContext
    store: PayloadStore
    server: grpc.aio.Server
    service: StrongService


class Zones:
    """See the module; `async with Zones(folder)`."""

    def __init__(
        self,
        folder: Path,
        count: int = 3,
        capacity: int = 64 << 20,
        shard: int = 0,
        slots: Collection[int] = range(SLOTS),
    ) -> None:
        self._shard = shard
        self._slots = slots
        self._folder = folder
        self._count = count
        self._capacity = capacity
        self.log = Log()
        self.entry = NAMESPACE
        self.zones: list[Zone] = []
        self._channels: list[grpc.aio.Channel] = []

    def __getitem__(self, at: int) -> Zone:
        return self.zones[at]

    async def __aenter__(self) -> Self:
        addresses = []
        for at in range(self._count):
            zone = Zone()
            zone.store = await PayloadStore.open(self._folder / f"z{at}", self._capacity)
            zone.server = grpc.aio.server()
            desk = SimpleNamespace(
                authorizer=SimpleNamespace(peer=lambda *_: None),
                lifecycle=SimpleNamespace(
                    answerer=partial(common_pb2.Answerer, node=f"n{self._shard}{at}")
                ),
            )
            service = zone.service = StrongService(desk, lambda zone=zone: zone.store)
            serve_strong_frames(generic_only(zone.server), service.Stage, service.Fetch)
            addresses.append(f"127.0.0.1:{zone.server.add_insecure_port('127.0.0.1:0')}")
            await zone.server.start()
            self.zones.append(zone)
            self.log.machines.append(ShardMachine())
        members = [
            Member(f"n{self._shard}{at}", f"z{at}", self._shard, each)
            for at, each in enumerate(addresses)
        ]
        for at, zone in enumerate(self.zones):
            channels = self._grpc_only()
            peers = [
                PeerClient(m, bit, channels, b"") for bit, m in enumerate(members) if bit != at
            ]
            zone.context = StrongContext(
                cast("Group[ShardMachine]", FakeGroup(self.log, at)), zone.store, members, at,
                peers, lambda _: self.entry, lambda: [self.entry],
            )  # fmt: skip
            zone.tier = StrongTier(zone.context)
        minimum = min(self._count, 2)
        owned = Ownership(1, minimum, self._count, slot_bits(set(self._slots)))
        self.log.run(Kind.OWN, owned.encode())
        return self

    def know(self, other: Zones) -> None:
        """Let every zone reach the members of another shard."""
        channels = self._grpc_only()
        members = other.zones[0].context.members
        far = [PeerClient(member, bit, channels, b"") for bit, member in enumerate(members)]
        for zone in self.zones:
            object.__setattr__(zone.context, "remote_peers", lambda _: far)

    def _grpc_only(self) -> PeerChannels:
        fake = SimpleNamespace(
            metadata=(),
            open=self._open,
            bulk=lambda _: None,
            batches=lambda _: SimpleNamespace(stream_for=lambda *_: None),
            traffic=Counter(),
        )
        return cast("PeerChannels", fake)

    def _open(self, member: Member) -> grpc.aio.Channel:
        channel = grpc.aio.insecure_channel(member.address)
        self._channels.append(channel)
        return channel

    async def __aexit__(self, *_: object) -> None:
        for channel in self._channels:
            await channel.close()
        for zone in self.zones:
            await zone.server.stop(None)
            await zone.store.close()


def item(data: bytes, key: bytes = KEY, *, part: int = 0, parts: int = 1) -> cache_pb2.PutItem:
    return cache_pb2.PutItem(
        block=common_pb2.BlockRef(key=key, slot=5),
        parent=key,
        part=part,
        parts=parts,
        frame_sizes=[len(data)],
        frame_crc32c=[crc32c(data)],
    )


async def put(
    zone: Zone,
    *stored: tuple[cache_pb2.PutItem, bytes],
    overwrite: bool = False,
    deadline_s: float = 20.0,
    writer: str = "w",
    if_version: int = 0,
) -> Sequence[Stored | KvorumError]:
    condition = cache_pb2.PUT_CONDITION_IF_ABSENT
    if overwrite:
        condition = cache_pb2.PUT_CONDITION_OVERWRITE
    if if_version:
        condition = cache_pb2.PUT_CONDITION_IF_GROUP
        for each, _ in stored:
            each.if_group = if_version
    opening = cache_pb2.PutOpen(
        items=[each for each, _ in stored], condition=condition, writer=writer
    )

    async def frames() -> AsyncIterator[Frame[cache_pb2.PutRequest]]:
        for index, (_, data) in enumerate(stored):
            for start in range(0, len(data), 1 << 20):
                piece = memoryview(data)[start : start + (1 << 20)]
                head = cache_pb2.PutRequest()
                head.chunks.add(item=index, offset=start, length=piece.nbytes)
                yield Frame(head, piece)
                await asyncio.sleep(0)

    end = time.monotonic() + deadline_s
    owned = [True] * len(stored)
    return await zone.tier.put(NAMESPACE, opening, owned, frames(), end)


async def get(
    zone: Zone, key: bytes = KEY, *, part: int = 0, group: int = 0, layers: tuple[int, int] = (0, 0)
) -> tuple[bytes, cache_pb2.ItemHeader]:
    """Return a part's bytes and its header; what was aborted raises."""
    data, headers = bytearray(), []

    async def send(frame: Frame[cache_pb2.GetResponse]) -> None:
        for chunk in frame.head.chunks:
            assert not chunk.aborted
            assert chunk.offset == len(data)
            if chunk.HasField("header"):
                headers.append(chunk.header)
        for piece in frame.pieces:
            data.extend(piece)

    end = time.monotonic() + 20.0
    staleness = await zone.tier.prepare_read(common_pb2.READ_CONSISTENCY_UNSPECIFIED, 20.0)
    wanted = cache_pb2.GetItem(
        block=common_pb2.BlockRef(key=key, slot=5),
        part=part,
        group=group,
        frame_begin=layers[0],
        frame_end=layers[1],
    )
    get = StrongGet(zone.context, zone.tier.reader, NAMESPACE, send, end, staleness_ms=staleness)
    await get.run([wanted], [True])
    assert len(headers) == 1
    return bytes(data), headers[0]
