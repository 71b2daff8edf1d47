"""Measures the bytes that anti-entropy sends to find the blocks a replica is missing.

    python -m bench.comparison [--json] [--blocks N]

Compares bucket sums and sketches, which nodes use, with a Merkle tree over the slots whose
differing leaves list their blocks as 8-byte ids. Also reports the CPU time that updating the sums
adds to a store.
"""

from __future__ import annotations

import argparse
import json
import time
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core import limits
from kvorum.core.structures.set_sketch import Sketch
from kvorum.node.engine.events import BUCKETS, NamespaceDigest
from kvorum.node.engine.index.namespaces import BucketSums
from kvorum.node.member.replication.comparison import plan_sketches
from tests import machine_lock

MISSING_COUNTS: Final = (0, 1, 10, 100, 1_000, 10_000)
FAN_OUT: Final = 16
_NUMBER_BYTES: Final = 8
_BUCKET_BYTES: Final = 2
_STORES: Final = 200_000

Numbers = NDArray[np.uint64]


def sketch_bytes(numbers: Numbers, slots: Numbers, here: NDArray[np.bool_]) -> int:
    """Return the bytes sent as sums and sketches; `here` marks the blocks that both nodes have."""
    ours, theirs = (
        NamespaceDigest(_sums(numbers[part], slots[part]), int(part.sum()), has_room=True)
        for part in (np.ones(len(numbers), np.bool_), here)
    )
    moved = _NUMBER_BYTES * BUCKETS
    for request in plan_sketches(ours, theirs, range(limits.SLOTS)):
        meant = np.isin(slots, np.array(request.slots, np.uint64))
        moved += _BUCKET_BYTES * len({slot % BUCKETS for slot in request.slots})
        width = request.width
        while True:
            mine, other = Sketch(width), Sketch(width)
            mine.add(numbers[meant])
            other.add(numbers[meant & here])
            moved += len(other.encode())
            if mine.difference(other) is not None:
                break
            width *= 2
    return moved


def _sums(numbers: Numbers, slots: Numbers) -> tuple[int, ...]:
    sums = np.zeros(BUCKETS, np.uint64)
    np.add.at(sums, (slots % np.uint64(BUCKETS)).astype(np.int64), numbers)
    return tuple(sums.tolist())


def merkle_bytes(slots: Numbers, here: NDArray[np.bool_]) -> int:
    """Return the bytes sent as differing Merkle tree nodes and the block lists of their leaves."""
    unlike = np.unique(slots[~here])
    moved, span = _NUMBER_BYTES, limits.SLOTS
    while span > 1 and len(unlike):
        below = max(span // FAN_OUT, 1)
        moved += _NUMBER_BYTES * (span // below) * len(np.unique(unlike // np.uint64(span)))
        span = below
    return moved + _NUMBER_BYTES * int(np.isin(slots, unlike).sum())


def store_us() -> float:
    """Return the CPU time in µs to add one block to the sums."""
    sums, keys = BucketSums(), [np.random.default_rng(at).bytes(64) for at in range(1_000)]
    started = time.process_time()
    for turn in range(_STORES):
        sums.add(keys[turn % 1_000], turn % limits.SLOTS, turn)
    return 1e6 * (time.process_time() - started) / _STORES


def measure(blocks: int) -> dict[str, Any]:
    """Return all results."""
    rng = np.random.default_rng(1)
    numbers = rng.integers(1, 2**64, blocks, np.uint64)
    slots = rng.integers(0, limits.SLOTS, blocks, np.uint64)
    rows = []
    for unlike in MISSING_COUNTS:
        here = np.ones(blocks, np.bool_)
        here[rng.choice(blocks, unlike, replace=False)] = False
        rows.append(
            {
                "unlike": unlike,
                "sketch_bytes": sketch_bytes(numbers, slots, here),
                "merkle_bytes": merkle_bytes(slots, here),
            }
        )
    return {"blocks": blocks, "store_us": store_us(), "rows": rows}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(prog="python -m bench.comparison", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--blocks", type=int, default=100_000, help="blocks per node")
    arguments = parser.parse_args()
    result = measure(arguments.blocks)
    if arguments.json:
        print(json.dumps(result))
        return
    print(f"{result['blocks']:,} blocks; {result['store_us']:.2f} µs per store")
    for row in result["rows"]:
        print("  ".join(f"{name} {value:>9,}" for name, value in row.items()))


if __name__ == "__main__":
    machine_lock.acquire()
    main()
