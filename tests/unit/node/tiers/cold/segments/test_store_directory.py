"""SegmentStore neither reads nor removes foreign files in its directory."""

from __future__ import annotations

from pathlib import Path

from tests.unit.node.tiers.blocks import block, empty_like, open_cold_store, read_one

FOREIGN_FILES = (
    "00000000000g.seg",
    "zzz.dead",
    "1.seg",
    "ffffffffffff.seg",
    "ffffffffffff.dead",
    " 0000000003.seg",
)


async def test_foreign_files_are_left_intact_and_do_not_prevent_startup(tmp_path: Path) -> None:
    for name in FOREIGN_FILES:
        (tmp_path / name).write_bytes(b"stranger" * 1_000)
    (tmp_path / "0000000000aa.seg").mkdir()
    (tmp_path / "0000000000ab.seg").symlink_to(tmp_path / "zzz.dead")
    for _ in range(2):
        opened = await open_cold_store(tmp_path)
        made, parts = block(1, ((1024,),))
        [handle] = await opened.store.write([(made, parts)])
        assert isinstance(handle, int)
        target = empty_like(parts)
        await read_one(opened.store, handle, made, target)
        assert target == parts
        await opened.store.close()
    assert all((tmp_path / name).read_bytes() == b"stranger" * 1_000 for name in FOREIGN_FILES)
