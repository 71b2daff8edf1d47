"""The payload scrubber removes and reports corrupt payloads, and keeps the others."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

from kvorum.node.member.strong.context import StrongContext
from kvorum.node.member.strong.repair import Scrubber
from kvorum.node.member.strong.store.payload_store import PayloadStore
from tests.unit.node.member.strong.payloads import octets, run, staged


def test_scrub_pass_removes_and_reports_only_corrupt_payloads(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = await PayloadStore.open(tmp_path, 64 << 20)
        sizes = (5_000, 70_000, 3 << 20)
        ids = [await staged(store, octets(size), at) for at, size in enumerate(sizes, 1)]
        context = StrongContext(cast("Any", None), store, (), 0, (), lambda _: None, tuple)
        scrubber = Scrubber(context, 1 << 40)
        assert await scrubber.pass_once() == 0
        assert not context.needs_scan.is_set()
        place = store.find(ids[1])
        assert place is not None
        with next(tmp_path.glob("*.seg")).open("r+b") as file:
            file.seek(place.extent.offset + 40_000)
            file.write(b"wrong")
        assert await scrubber.pass_once() == 1
        assert context.needs_scan.is_set()
        assert store.corrupt == 1
        assert set(store.index.ids()) == {ids[0], ids[2]}
        await store.close()

    run(scenario())
