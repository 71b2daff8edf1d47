"""A writer of cold blocks is killed at any call; after a restart only intact blocks are served."""

from __future__ import annotations

import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from kvorum.node.engine.events.base import ReplicaBlock
from tests.integration.cold_writer import size_of
from tests.unit.node.tiers.blocks import MIB, block, empty_like, open_cold_store, read_one

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
CALLS_MAX = 80
"""Calls after which a writer is dead: it opens what there is, and writes and drops a few times."""


@contextmanager
def writers(folder: Path) -> Iterator[subprocess.Popen[str]]:
    """Start the process that forks writers and waits for them to die."""
    command = [sys.executable, "-m", "tests.integration.cold_writer", str(folder)]
    with subprocess.Popen(
        command, cwd=ROOT, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as maker:
        yield maker
        assert maker.stdin is not None
        maker.stdin.close()


def run_and_kill(maker: subprocess.Popen[str], folder: Path, seed: int) -> list[list[str]]:
    """Run a writer until it dies, and return its log."""
    progress = folder.with_name("progress")
    progress.unlink(missing_ok=True)
    assert maker.stdin is not None
    assert maker.stdout is not None
    maker.stdin.write(f"{seed} {random.Random(seed).randint(1, CALLS_MAX)}\n")
    maker.stdin.flush()
    assert int(maker.stdout.readline()) == signal.SIGKILL, seed
    return [line.split() for line in progress.read_text().splitlines()]


@cache
def made_of(number: int) -> tuple[ReplicaBlock, list[memoryview]]:
    """Return a block as the writer made it; it is looked at after each kill that it survives."""
    return block(number, ((size_of(number),),))


async def check(folder: Path, expected: dict[int, int], dead: set[int]) -> None:
    """Open the directory: every acknowledged block is intact, and no dropped block is there.

    Handles may be reused once their segment is gone, so `dead` has the numbers of blocks.
    """
    opened = await open_cold_store(folder, bytes_max=256 * MIB, segment_bytes=2 * MIB)
    assert dead.isdisjoint(made.group - 1 for made in opened.offered.values())
    assert set(expected) <= set(opened.offered)
    for handle, made in opened.offered.items():
        number = made.group - 1
        whole, parts = made_of(number)
        assert made == whole
        target = empty_like(parts)
        await read_one(opened.store, handle, made, target)
        assert target == parts
        assert expected.get(handle, number) == number
        expected[handle] = number  # it was durable although not yet acknowledged
    await opened.store.close()


@pytest.mark.release
async def test_after_fifty_kills_only_whole_blocks_are_served(tmp_path: Path) -> None:
    """Goal: after any kill, no durable block is lost and no dropped block reappears."""
    folder, seed = tmp_path / "cold", random.randrange(1 << 30)
    expected: dict[int, int] = {}
    going: dict[int, int] = {}
    dead: set[int] = set()
    with writers(folder) as maker:
        for turn in range(50):
            for word, *values in run_and_kill(maker, folder, seed + turn):
                if word == "W":
                    expected[int(values[1])] = int(values[0])
                elif word == "D":
                    dead.add(going[int(values[0])])
                else:
                    going[int(values[0])] = expected.pop(int(values[0]))
            try:
                await check(folder, expected, dead)
            except BaseException:
                sys.stderr.write(f"seed {seed}, turn {turn}\n")
                raise
    assert dead
