"""GET and REPORT: cold blocks, corrupt bytes, and corruption reports from readers."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from kvorum.core.errors import ArenaFullError, InternalError
from kvorum.node.engine.events.base import Miss, NamespaceId
from kvorum.node.engine.events.blocks import BeginReadBatch, ReadBatch
from kvorum.node.engine.events.tiers import Cold
from kvorum.node.runtime.driver import Driver
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.reads import GetItem, Part, pack_read
from tests.unit.node.bulk.rig import MIB, Client, Rig, item, running, wanted
from tests.unit.node.fake_node import SPACE
from tests.unit.wire.packing import parse_verdicts

DATA = random.Random(11).randbytes(4 * MIB)


def reported(client: Client, *items: GetItem) -> list[bool]:
    reply = client.round_trip(Opcode.REPORT, pack_read(items), count=len(items))
    return parse_verdicts(reply.header, reply.body)


async def test_corruption_report_drops_only_corrupt_blocks() -> None:
    async with running() as rig:
        client = await rig.client()
        pieces = [DATA[:2_000_000], DATA[2_000_000:2_100_000], DATA[2_100_000:2_200_000]]
        items = [item(piece, len(piece) - 10, 10) for piece in pieces]
        await rig.call(client.put, *items, payload=b"".join(pieces))
        rig.flip(pieces[0][-10:])
        requested = [wanted(one, frame_begin=1) for one in items]
        verdicts = await rig.call(reported, client, *requested, wanted(item(b"never")))
        assert verdicts == [True, False, False, False]
        got = await rig.call(client.get, *map(wanted, items))
        assert [part.miss for part, _ in got] == [Miss.CHECKSUM, 0, 0]
        status = rig.server.status()
        assert (status["reports"], status["reports_confirmed"]) == (4, 1)
        assert rig.fake_node.driver.engine.status().counters["corrupt_blocks"] == 1


async def test_flipped_bit_reaches_the_reader_as_a_checksum_mismatch() -> None:
    """The node does not verify bytes before sending; the reader verifies their checksum."""
    async with running() as rig:
        client = await rig.client()
        one = item(DATA[:1_000])
        await rig.call(client.put, one, payload=DATA[:1_000])
        rig.flip(DATA[:1_000])
        ((part, data),) = await rig.call(client.get, wanted(one))
        assert part.frame_crc32c == one.frame_crc32c
        assert item(data).frame_crc32c != part.frame_crc32c


class ColdEngine:
    """Reports the keys in `cold` as cold until they are promoted."""

    def __init__(self, rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cold: set[bytes] = set()
        self.promoted: list[list[bytes]] = []
        self.error: Exception | None = None
        self.comes_back = True
        self._send: Any = rig.fake_node.driver.apply
        monkeypatch.setattr(Driver, "apply", lambda _, event: self.apply(event))

    def apply(self, event: object) -> object:
        if isinstance(event, BeginReadBatch):
            for at, (key, part, _) in enumerate(event.items):
                if key in self.cold:
                    before = replace(event, items=event.items[:at])
                    reply = self._send(before) if at else ReadBatch(0, [])
                    return reply._replace(answers=[*reply.answers, Cold(key, part)])
        return self._send(event)

    async def promote(self, keys: Sequence[bytes]) -> None:
        await asyncio.sleep(0.01)
        self.promoted.append(list(keys))
        if self.error is not None:
            raise self.error
        if self.comes_back:
            self.cold -= set(keys)


async def cold_read(rig: Rig, engine: ColdEngine, client: Client) -> list[tuple[Part, bytes]]:
    items = [item(DATA[i * 1_000 : (i + 1) * 1_000]) for i in range(3)]
    await rig.call(client.put, *items, payload=DATA[:3_000])
    engine.cold = {items[1].key}
    return await rig.call(client.get, *[wanted(items[i]) for i in (0, 1, 1, 2)])


@pytest.fixture
def hook() -> list[ColdEngine]:
    return []


async def promoting(hook: list[ColdEngine], namespace: NamespaceId, keys: Sequence[bytes]) -> None:
    assert namespace == SPACE
    await hook[0].promote(keys)


@pytest.mark.parametrize("error", [None, ArenaFullError("full")])
async def test_cold_blocks_are_promoted_or_are_misses(
    monkeypatch: pytest.MonkeyPatch, hook: list[ColdEngine], error: Exception | None
) -> None:
    async with running(promote=lambda *a: promoting(hook, *a)) as rig:
        client = await rig.client()
        engine = ColdEngine(rig, monkeypatch)
        hook.append(engine)
        engine.error = error
        got = await cold_read(rig, engine, client)
        assert len(engine.promoted) == (2 if error else 1)  # it was requested twice
        miss = Miss.EVICTED if error else 0
        assert [part.miss for part, _ in got] == [0, miss, miss, 0]
        assert error or b"".join(data for _, data in got) == DATA[:2_000] + DATA[1_000:3_000]


async def test_unexpected_cold_tier_exception_fails_the_read_with_internal_error(
    monkeypatch: pytest.MonkeyPatch, hook: list[ColdEngine]
) -> None:
    async with running(promote=lambda *a: promoting(hook, *a)) as rig:
        client = await rig.client()
        engine = ColdEngine(rig, monkeypatch)
        hook.append(engine)
        engine.error = ZeroDivisionError()
        with pytest.raises(InternalError):
            await cold_read(rig, engine, client)


async def test_cold_block_is_reported_as_evicted_without_a_cold_tier(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running() as rig:
        client = await rig.client()
        got = await cold_read(rig, ColdEngine(rig, monkeypatch), client)
        assert [part.miss for part, _ in got] == [0, Miss.EVICTED, Miss.EVICTED, 0]
