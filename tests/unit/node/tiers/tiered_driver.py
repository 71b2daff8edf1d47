"""A driver with its lower tiers, which stores and reads blocks as the bulk plane does."""

from __future__ import annotations

import asyncio
import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kvorum.core.checksum import frame_checksums
from kvorum.core.keys import slot_of
from kvorum.core.status.disk_status import drive_conditions
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    Condition,
    Miss,
    NamespaceRecord,
    Policy,
    WriteItem,
    WriteReply,
)
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginReadBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    Delete,
    EndRead,
    Lookup,
    PartSpan,
    WriteSpan,
)
from kvorum.node.engine.events.tiers import Cold, RestoreColdBatch
from kvorum.node.engine.settings import EngineSettings, default_read_buffer_bytes
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.node.runtime.driver import Driver
from kvorum.node.tiers.cold.ownership import Claim
from kvorum.node.tiers.settings import TieringSettings
from kvorum.node.tiers.tiers import ReadThroughDriver, TierHooks, Tiers, build_tiers
from kvorum.offload import Offloader
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import MIB, OPAQUE, ROOT, SPACE, Time
from tests.unit.node.tiers.blocks import OpenStore, crash, payload

SIZE = 100_000
EAGER = TieringSettings(period_s=0.005)
NO_HOOKS = TierHooks(
    recoding=tuple, on_restored=lambda _: asyncio.sleep(0), awaits_pins=lambda: False
)


def key(number: int) -> bytes:
    return hashlib.sha3_512(f"shelf {number}".encode()).digest()


@dataclass(slots=True)
class TieredDriver:
    """A running driver and its tiers."""

    driver: ReadThroughDriver
    tiers: Tiers
    time: Time

    def put(
        self, number: int, condition: Condition = Condition.IF_ABSENT, salt: int = 0, index: int = 0
    ) -> None:
        """Store a block of one part; with an `index`, it follows that many lower numbers."""
        data, parent = payload(number + salt, SIZE), key(number - 1) if index else ROOT
        item = WriteItem(
            key(number), parent, index, slot_of(key(number - index)), 0, 1, (SIZE,),
            frame_checksums(memoryview(data), (SIZE,)),
        )  # fmt: skip
        grant, [span] = self.driver.apply(
            BeginWriteBatch(SPACE, OPAQUE.digest(), "shelf", condition, [item])
        )
        assert isinstance(span, WriteSpan), span
        self.driver._arena.view(span.offset, span.size)[:] = data
        [reply] = self.driver.apply(CommitWriteBatch(grant, [0]))
        assert isinstance(reply, WriteReply), reply

    def ask(self, number: int) -> bytes | Miss | Cold:
        """Read a block without promoting it."""
        grant, [answer] = self.driver.apply(
            BeginReadBatch(SPACE, OPAQUE.digest(), [(key(number), 0, 0)])
        )
        if not isinstance(answer, PartSpan):
            return answer
        data = bytes(self.driver._arena.view(answer.offset, answer.size))
        self.driver.apply(EndRead(grant))
        return data

    async def get(self, number: int) -> bytes | Miss | Cold:
        """Read a block, and promote it if it is cold."""
        answer = self.ask(number)
        if isinstance(answer, Cold):
            await self.tiers.promote(SPACE, [answer.key])
            answer = self.ask(number)
        return answer

    def is_present(self, number: int) -> bool:
        """Whether a lookup finds a block."""
        reply = self.driver.apply(Lookup(SPACE, OPAQUE.digest(), (key(number),), (True,), 0))
        return reply.present == 1

    def look_up(self, numbers, lease_ms=0):
        """Look up a prompt; return how many of its blocks are present."""
        keys = tuple(map(key, numbers))
        event = Lookup(SPACE, OPAQUE.digest(), keys, (True,) * len(keys), lease_ms)
        return self.driver.apply(event).present

    def delete(self, *numbers):
        keys = tuple(map(key, numbers))
        self.driver.apply(Delete(SPACE, OPAQUE.digest(), keys, tuple(map(slot_of, keys))))

    def crash(self):
        """Stop as a killed process does."""
        for drive in self.tiers._drives.all:
            crash(OpenStore(drive.store))
            if drive._lock is not None:
                drive._lock.release()

    def conditions(self):
        """Return the names of the drives with their conditions, as the status has them."""
        counters = {f"cold_{name}": count for name, count in self.tiers.status().items()}
        named = [(Path(path).name, condition) for path, condition in drive_conditions(counters)]
        return [one for one in named if one[1] not in ("tmpfs", "page_cache")]

    def count(self, name):
        """Return a counter of the tiers or of the engine."""
        return (self.driver.engine.status().counters | self.tiers.status())[name]

    async def fill(self, numbers):
        """Store blocks, waiting for their cold copies after every ten."""
        for count, number in enumerate(numbers, 1):
            self.put(number)
            if count % 10 == 0:
                await self.copied()
        await self.copied()

    async def copied(self) -> None:
        """Wait until every block has a copy."""

        def is_copied() -> bool:
            return not self.tiers.demoter._writers and not self.driver.engine.unwritten_blocks

        await eventually_async(is_copied)


async def open_tiered(
    *directories: Path,
    memory: int = 4 * MIB,
    cold_bytes_max: int = 64 * MIB,
    settings: TieringSettings = EAGER,
    policy: Policy | None = None,
    created: int = 1,
    offloader: Offloader | None = None,
    restores: bool = True,
    claim: Claim | None = None,
    **fields: Any,
) -> TieredDriver:
    """Start a node's engine and tiers, then apply the namespace."""
    time = Time()
    buffers = default_read_buffer_bytes(memory)
    arena = Arena(memory + buffers)
    engine = Engine(
        EngineSettings(
            capacity_bytes=memory,
            read_buffer_bytes=buffers,
            eviction="radix-lru",
            copies_only_pins=settings.only_pins,
        )
    )
    driver = ReadThroughDriver(engine, arena, Clock(time))
    driver.offloader = offloader
    tiers = build_tiers(
        driver,
        NO_HOOKS,
        cold_dirs=list(map(str, directories)),
        cold_bytes_max=cold_bytes_max,
        settings=settings,
        **{"state_dir": directories[0], **fields},
    )
    assert tiers is not None
    driver.on_effect = tiers.apply_effect
    try:
        await tiers.start(claim)
    except BaseException:
        await tiers.close()
        raise
    record = NamespaceRecord(SPACE, OPAQUE, policy or Policy(2), created, created=created)
    driver.apply(ApplyNamespace(record))
    if restores:
        begin_restore(driver, tiers)
    return TieredDriver(driver, tiers, time)


def begin_restore(driver: Driver, tiers: Tiers) -> None:
    tiers.begin_restore(lambda rows: driver.apply(RestoreColdBatch(rows)))
