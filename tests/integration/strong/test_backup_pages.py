"""Export and import of a shard's entries: moved slots, lost payloads, expiry and bad input."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.consensus.machines.command import Kind
from kvorum.consensus.machines.shard.commands import Condition, Ownership, slot_bits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.keys import named_slot
from kvorum.core.limits import SLOTS
from kvorum.core.owners import pack_owner, with_owner
from kvorum.node.member.backup import export
from kvorum.node.member.backup.export import PageExport
from kvorum.node.member.backup.restore import EntryImport
from kvorum.node.member.strong.named_values import ValueName
from kvorum.node.member.strong.owned_blocks import blocks_with
from kvorum.node.member.strong.payload import PayloadId
from kvorum.v1.backup_pb2 import (
    CatalogNamespace,
    EntryChunk,
    ExportEntriesRequest,
    ExportEntriesResponse,
    ImportEntriesResponse,
)
from tests.integration.strong.zones import KEY, NAMESPACE, Zones, get, item, put

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

ALL = slot_bits(range(SLOTS))


def clock(after_ms: int) -> Any:
    return cast("Any", SimpleNamespace(unix_ms=lambda: 10**12 + after_ms))


def name(text: str) -> ValueName:
    return ValueName(NAMESPACE, text, named_slot(NAMESPACE.name, text))


async def page(zones: Zones, **fields: Any) -> list[ExportEntriesResponse]:
    wanted = CatalogNamespace(number=NAMESPACE.number, generation=NAMESPACE.generation)
    request = ExportEntriesRequest(**{"slots": ALL, "namespaces": [wanted], **fields})
    return [one async for one in PageExport(zones[0].tier, clock(0), request, 60.0).run()]


async def restore(
    zones: Zones, chunks: Iterable[EntryChunk], after_ms: int = 0
) -> ImportEntriesResponse:
    async def stream() -> AsyncIterator[EntryChunk]:
        for chunk in chunks:
            yield chunk

    entries = EntryImport(zones[0].tier, clock(after_ms), 60.0)
    await entries.raise_revision(1 << 32)
    await entries.run(stream())
    return entries.counts


async def test_a_slot_that_leaves_between_pages_is_not_reported_as_exported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, "PAGE_BYTES", 1)
    async with Zones(tmp_path, 1) as zones:
        await put(zones[0], *((item(b"x", bytes([key]) * 64), b"x") for key in range(3)))
        first = await page(zones)
        second = await page(zones, cursor=first[-1].end.cursor)
        assert [one[0].chunk.entry.key[0] for one in (first, second)] == [0, 1]
        assert second[-1].end.slots == ALL
        rest = slot_bits(set(range(SLOTS)) - {5})
        zones.log.run(Kind.OWN, Ownership(2, 1, 1, rest).encode())
        (last,) = await page(zones, cursor=second[-1].end.cursor)
        assert (last.end.slots, last.end.HasField("cursor")) == (rest, False)


@pytest.mark.parametrize("local", [False, True])
async def test_a_lost_payload_is_named_and_the_rest_is_exported(
    tmp_path: Path, *, local: bool
) -> None:
    async with Zones(tmp_path, 1) as zones:
        await put(zones[0], (item(b"lost"), b"lost"), (item(b"kept", b"\xff" * 64), b"kept"))
        manifest = zones.log.machines[0].block(NAMESPACE.number, KEY)
        assert manifest is not None
        await zones[0].store.remove([PayloadId(manifest.write_id, 0)])
        lost, kept, _ = await page(zones, local=local)
        assert (lost.missing.key, kept.chunk.data) == (KEY, b"kept")


async def test_a_restored_block_keeps_its_owner(tmp_path: Path) -> None:
    owners = [b"", pack_owner(7, 0), pack_owner(0, 9 << 16 | 1), pack_owner(7, 9 << 16 | 2)]
    async with Zones(tmp_path / "old", 1) as old, Zones(tmp_path / "new", 1) as new:
        for key, owner in enumerate(owners):
            stored = item(b"x", bytes([key]) * 64), b"x"
            await put(old[0], stored, writer=with_owner("w", owner))
        await restore(new, [one.chunk for one in await page(old) if one.HasField("chunk")])
        for tag, keys in ((7, {1, 3}), (9 << 16, {2, 3}), (9 << 16 | 2, {3})):
            found = blocks_with(new[0].tier.context, {NAMESPACE.number}, tag)
            assert {block.key[0] async for _, block in found} == keys


async def test_a_restored_value_expires_at_its_original_time(tmp_path: Path) -> None:
    async with Zones(tmp_path / "old", 1) as old, Zones(tmp_path / "new", 1) as new:
        for text, ttl_ms in (("brief", 2_000), ("longer", 10_000), ("lasting", 0)):
            values = old[0].tier.named_values
            await values.put(name(text), memoryview(b"v"), (Condition.OVERWRITE, 0), ttl_ms, 20.0)
        chunks = [one.chunk for one in await page(old) if one.HasField("chunk")]
        assert await restore(new, chunks, 6_000) == ImportEntriesResponse(stored=2, expired=1)
        values = new[0].tier.named_values
        new.log.pass_time(3_999)
        assert getattr(values.find(name("longer")), "version", 0) > 1 << 32
        new.log.pass_time(1)
        assert values.find(name("longer")) is None
        assert values.find(name("lasting")) is not None


async def test_a_malformed_entry_is_rejected_and_stores_nothing(tmp_path: Path) -> None:
    async with Zones(tmp_path / "old", 1) as old, Zones(tmp_path / "new", 1) as new:
        await put(old[0], (item(b"data"), b"data"))
        entry = (await page(old))[0].chunk.entry
        for chunks in (
            [EntryChunk(entry=entry, data=b"dat")],
            [EntryChunk(entry=entry, data=b"data!")],
            [EntryChunk(entry=entry, data=b"dada")],
            [EntryChunk(data=b"data")],
        ):
            with pytest.raises(InvalidArgumentError):
                await restore(new, chunks)
        assert new.log.machines[0].block(NAMESPACE.number, KEY) is None
        await restore(new, [EntryChunk(entry=entry, data=b"da"), EntryChunk(data=b"ta")])
        assert (await get(new[0]))[0] == b"data"
