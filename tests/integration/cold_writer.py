"""A process that writes, drops and compacts cold blocks, and is killed in the middle of a call.

Run it as a script with a directory. For each input line `SEED CALLS` it forks a child (so that
Python starts only once), which kills itself at its CALLS-th call that changes the disk: before,
after or partway through it. Then it prints a line. The child logs complete lines to `progress`
beside the directory: `W number handle` once a block is durable, `T handle` before it is dropped and
`D handle` once that is durable, and `L handle` if one had to be discarded.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.unit.node.tiers.blocks import MIB, block, open_cold_store

SIZES = [100, 3_000, 4_096, 30_000, 65_536, 200_000]
CALLS = ("pwritev", "write", "fdatasync", "fsync", "ftruncate", "unlink", "open")
PAGE = 4_096
NUMBERS = 1_000
"""Blocks that a writer may write: each has numbers of its own, by its seed."""

write_line = os.write


class KillSwitch:
    """Counts calls that change the disk, of all threads, and kills the process at one of them."""

    def __init__(self, rng: random.Random, calls: int) -> None:
        self._left = calls
        self._when = rng.choice(("before", "behind", "within"))
        self._share = rng.random()
        self._lock = threading.Lock()
        for name in CALLS:
            setattr(os, name, self._guard(getattr(os, name)))

    def _guard(self, call: Callable[..., Any]) -> Callable[..., Any]:
        def guarded(*given: Any, **named: Any) -> Any:
            with self._lock:
                self._left -= 1
                if not self._left:
                    if self._when == "within" and call.__name__ == "pwritev":
                        self._tear(call, *given)
                    elif self._when == "behind":
                        call(*given, **named)
                    os.kill(os.getpid(), signal.SIGKILL)
            return call(*given, **named)

        return guarded

    def _tear(
        self, call: Callable[..., Any], fd: int, views: Sequence[memoryview], at: int
    ) -> None:
        """Write a part of what was to be written: whole pages, from the front."""
        left = int(self._share * sum(map(len, views))) // PAGE * PAGE
        for view in views:
            done = call(fd, [view[:left]], at) if left else 0
            left, at = left - done, at + done


def size_of(number: int) -> int:
    """Bytes of block `number`."""
    return SIZES[number % len(SIZES)]


async def run(folder: Path, seed: int, calls: int) -> None:
    """Work until the end of the process."""
    rng = random.Random(seed)
    progress = os.open(folder.with_name("progress"), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def say(*words: object) -> None:
        """Write one line with one call, so that a kill leaves whole lines."""
        write_line(progress, (" ".join(map(str, words)) + "\n").encode())

    KillSwitch(rng, calls)
    opened = await open_cold_store(
        folder, bytes_max=256 * MIB, segment_bytes=2 * MIB, compact_bytes_s=1 << 30
    )
    alive = list(opened.offered)
    number = seed * NUMBERS
    reported = 0
    while True:
        numbers = range(number, number + rng.randint(1, 24))
        number = numbers.stop
        answers = await opened.store.write([block(one, ((size_of(one),),)) for one in numbers])
        for one, handle in zip(numbers, answers, strict=True):
            if isinstance(handle, int):
                alive.append(handle)
                say("W", one, handle)
        dropped = rng.sample(alive, len(alive) // 5)
        for handle in dropped:
            alive.remove(handle)
            say("T", handle)
            opened.store.drop(handle)
        await opened.store.sync()
        for handle in dropped:
            say("D", handle)
        await opened.store.eraser.erase()
        for handle in opened.lost[reported:]:
            say("L", handle)
        reported = len(opened.lost)


def main() -> None:
    """Make a process for each line, and wait for its end."""
    for line in sys.stdin:
        seed, calls = map(int, line.split())
        child = os.fork()
        if not child:
            asyncio.run(run(Path(sys.argv[1]), seed, calls))
        _, ended = os.waitpid(child, 0)
        write_line(1, f"{os.WTERMSIG(ended) if os.WIFSIGNALED(ended) else 0}\n".encode())


if __name__ == "__main__":
    main()
