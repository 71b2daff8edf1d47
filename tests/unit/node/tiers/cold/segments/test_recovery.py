"""The cost of startup for 10 GiB of segment files, counted in reads because time varies."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import pytest

from kvorum.node.engine.events.tiers import ColdRows
from kvorum.node.tiers.settings import GRANULE_BYTES, SegmentSettings
from tests.unit.node.tiers.blocks import MIB, SPACE, StoreWithThreads, block, open_cold_store

FILES, EACH = 3, 60
RECORD_BYTES = 300
"""The most index bytes for a block of one part and one frame."""


async def test_a_start_reads_indexes_and_no_payload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Goal: a start reads each file's trailer and index, and hands its blocks over in one go.

    10 GiB are 160 files of 64 MiB: 320 reads and 3 MiB for blocks of 1 MiB. With a disk of 1 ms a
    read that is a third of a second.
    """
    settings = SegmentSettings(
        directory=tmp_path, bytes_max=64 * MIB, segment_bytes=4 * MIB, compact_bytes_s=0
    )
    opened = await open_cold_store(tmp_path, bytes_max=64 * MIB, segment_bytes=4 * MIB)
    for number in range(0, FILES * EACH, EACH):
        await opened.write(*range(number, number + EACH))
    await opened.store.close()
    read: list[int] = []
    real = os.preadv

    def counted(fd: int, views: Sequence[memoryview], offset: int) -> int:
        read.append(real(fd, views, offset))
        return read[-1]

    monkeypatch.setattr(os, "preadv", counted)
    offered: list[int] = []

    def offer(rows: ColdRows) -> list[bool]:
        offered.append(len(rows.keys))
        return [True] * len(rows.keys)

    store = StoreWithThreads(settings, lambda: 1, lambda _: None)
    await store.start()
    read.clear()  # the probe for direct I/O
    await store.restore(offer)
    await store.close()
    assert offered == [EACH] * FILES
    assert len(read) == 2 * FILES
    assert sum(read) <= FILES * (2 * GRANULE_BYTES + EACH * RECORD_BYTES)


@pytest.mark.parametrize("refused", [0, 1])
async def test_refusing_one_namespace_keeps_the_other_records_of_its_segment(tmp_path, refused):
    opened = await open_cold_store(tmp_path)
    await opened.store.write([block(at, namespace=SPACE._replace(name=f"n{at}")) for at in (0, 1)])
    await opened.store.close()
    for refuse in ([refused], []):
        opened = await open_cold_store(tmp_path, refuse=refuse)
        await opened.store.close()
        assert opened.numbers() == {1 - refused}
