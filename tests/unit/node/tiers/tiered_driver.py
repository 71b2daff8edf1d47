"""A driver with its lower tiers, which stores and reads blocks as the bulk plane does."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kvorum.core.checksum import frame_checksums
from kvorum.core.keys import slot_of
from kvorum.node.arena import Arena
from kvorum.node.clock import Clock
from kvorum.node.engine import Engine, EngineSettings
from kvorum.node.engine.events import (
    ApplyNamespace,
    BeginReadBatch,
    BeginWriteBatch,
    Cold,
    CommitWriteBatch,
    Condition,
    EndRead,
    Lookup,
    Miss,
    NamespaceRecord,
    PartSpan,
    Policy,
    WriteItem,
    WriteReply,
    WriteSpan,
)
from kvorum.node.tiers.host import ReadThroughDriver, Tiers, build_tiers
from kvorum.node.tiers.settings import TieringSettings
from kvorum.offload import Offloader
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import MIB, OPAQUE, ROOT, SPACE, Time
from tests.unit.node.tiers.blocks import payload

SIZE = 100_000
EAGER = TieringSettings(demote_above=0.0, period_s=0.005)


def key(number: int) -> bytes:
    return hashlib.sha3_512(f"shelf {number}".encode()).digest()


@dataclass(slots=True)
class TieredDriver:
    """A running driver and its tiers."""

    driver: ReadThroughDriver
    tiers: Tiers
    time: Time

    def put(self, number: int, condition: Condition = Condition.IF_ABSENT, salt: int = 0) -> None:
        """Store a block of one part."""
        data = payload(number + salt, SIZE)
        item = WriteItem(
            key(number), ROOT, 0, slot_of(key(number)), 0, 1, (SIZE,),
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

    async def copied(self) -> None:
        """Wait until every block has a copy."""

        def is_copied() -> bool:
            status = self.driver.engine.status()
            return not status.open_reads and self.tiers.status()["records"] >= status.blocks

        await eventually_async(is_copied)


async def open_tiered(
    directory: Path,
    *,
    memory: int = 4 * MIB,
    cold_bytes_max: int = 64 * MIB,
    settings: TieringSettings = EAGER,
    policy: Policy | None = None,
    created: int = 1,
    offloader: Offloader | None = None,
    **fields: Any,
) -> TieredDriver:
    """Start a node's engine and tiers, then apply the namespace."""
    time = Time()
    arena = Arena(memory)
    engine = Engine(EngineSettings(capacity_bytes=memory, eviction="radix-lru"))  # predictable
    driver = ReadThroughDriver(engine, arena, Clock(time))
    driver.offloader = offloader
    tiers = build_tiers(
        driver, cold_dir=str(directory), cold_bytes_max=cold_bytes_max, settings=settings, **fields
    )
    assert tiers is not None
    driver.on_effect = tiers.apply_effect
    await tiers.start()
    record = NamespaceRecord(SPACE, OPAQUE, policy or Policy(2), created, created=created)
    driver.apply(ApplyNamespace(record))
    return TieredDriver(driver, tiers, time)
