"""Runs the I/O of vLLM's `fs` tier in vLLM's environment: one call per prompt, one file per block.

It writes the files, and then reads them all for each line of its input and prints the time.
"""

from __future__ import annotations

import mmap
import os
import sys
import time

from vllm.v1.kv_offload.tiering.fs.io import batch_load_block, batch_store_block


def main() -> None:
    """Take the directory, the prompts, the blocks of each and their size as arguments."""
    directory, (prompts, blocks, size) = sys.argv[1], map(int, sys.argv[2:])
    memory = memoryview(mmap.mmap(-1, blocks * size))
    memory[:] = os.urandom(size) * blocks
    offsets = [size * block for block in range(blocks)]
    files = [[f"{directory}/{one}/{block}" for block in range(blocks)] for one in range(prompts)]
    for paths in files:
        batch_store_block(paths, memory, offsets, size)
    os.sync()
    for _ in sys.stdin:
        started_s = time.perf_counter()
        for paths in files:
            batch_load_block(paths, memory, offsets, size)
        print("seconds", time.perf_counter() - started_s, flush=True)


if __name__ == "__main__":
    main()
