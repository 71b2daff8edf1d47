"""Batch limits, cancellation and failure of a group commit."""

from __future__ import annotations

import asyncio

import pytest

from kvorum.node.runtime.storage.group_commit import GroupCommit


class FakeDisk:
    def __init__(self) -> None:
        self.batches: list[list[int]] = []
        self.running = self.running_max = 0

    async def commit(self, items: list[int]) -> list[int]:
        if 0 in items:
            raise OSError("disk failed")
        self.batches.append(items)
        self.running += 1
        self.running_max = max(self.running_max, self.running)
        await asyncio.sleep(0)
        self.running -= 1
        return [-item for item in items]


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_batches_respect_all_limits(concurrency: int) -> None:
    disk, sizes = FakeDisk(), [1, 1, 1, 4, 6, 20, 2]
    group = GroupCommit(disk.commit, items_max=3, bytes_max=10, concurrency=concurrency)
    futures = [group.submit(size, size) for size in sizes]
    assert (group.queued, group.pending_bytes) == (7, 35)
    assert await asyncio.gather(*futures) == [-size for size in sizes]
    assert disk.batches == [[1, 1, 1], [4, 6], [20], [2]]
    assert (disk.running_max, group.pending_bytes) == (concurrency, 0)


async def test_drain_skips_the_delay_and_commits_cancelled_items() -> None:
    disk = FakeDisk()
    group = GroupCommit(disk.commit, items_max=8, delay_s=3600)
    group.submit(1).cancel()
    await group.drain()
    assert disk.batches == [[1]]


async def test_a_failed_batch_does_not_stop_later_batches() -> None:
    group = GroupCommit(FakeDisk().commit, items_max=1)
    failed, following = group.submit(0), group.submit(1)
    with pytest.raises(OSError, match="disk failed"):
        await failed
    assert await following == -1
    assert await group.submit(2) == -2
