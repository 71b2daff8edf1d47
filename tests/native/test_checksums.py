"""`FrameSums` in C and in Python, and each CPU's CRC-32C code."""

from __future__ import annotations

import itertools
import platform
import random
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest

from kvorum import native
from kvorum.core.checksum import FrameSums, PythonFrameSums, crc32c
from native.build import HERE

BOTH = pytest.mark.parametrize("kind", [FrameSums, PythonFrameSums])


def split(data, draw):
    cuts = sorted(draw.randint(0, len(data)) for _ in range(draw.randint(0, 8)))
    return [data[begin:end] for begin, end in itertools.pairwise([0, *cuts, len(data)])]


@BOTH
@pytest.mark.parametrize("excess", [-1, 0, 3])
def test_frames_sources_and_targets_may_have_any_borders(kind, excess):
    draw = random.Random(excess)
    for _ in range(60):
        sizes = [
            draw.randint(1, draw.choice((9, 5_000, 300_000))) for _ in range(draw.randint(1, 4))
        ]
        data = memoryview(draw.randbytes(sum(sizes) + excess))
        ends = [0, *itertools.accumulate(sizes)]
        frames = [data[a:b] for a, b in itertools.pairwise(ends) if b <= len(data)]
        expected = b"".join(crc32c(frame).to_bytes(4, "little") for frame in frames)
        summed, copied, target = kind(sizes), kind(iter(sizes)), bytearray(len(data) + 2)
        summed.update(*split(data, draw))
        copied.copy(split(data, draw), split(memoryview(target)[1:-1], draw))
        assert summed.packed == copied.packed == expected
        assert summed.remaining == copied.remaining == -excess
        assert target == b"\0" + data + b"\0"


@BOTH
@pytest.mark.parametrize("step", [1, 2, -1])
@pytest.mark.parametrize("count", [0, 1, 3, 1_500])
def test_rows_are_read_and_written_in_place(kind, count, step):
    source = np.random.default_rng(count).integers(1, 256, (count, 9), np.uint8)[::step, 2:8]
    target = np.zeros((2 * len(source), 5), np.uint8)
    expected = crc32c(source.tobytes() + b"x").to_bytes(4, "little")
    summed, copied = kind([source.size + 1]), kind([source.size + 1])
    summed.update(source.data, memoryview(b"x"))
    copied.copy([source.data, memoryview(b"x")], [target[:, 1:4].data, memoryview(bytearray(1))])
    assert summed.packed == copied.packed == expected
    assert target[:, 1:4].tobytes() == source.tobytes()
    assert not target[:, ::4].any()


@BOTH
def test_rows_with_gaps_are_rejected(kind):
    with pytest.raises((BufferError, TypeError)):
        kind([8]).update(np.zeros((4, 4), np.uint8)[:, ::2].data)


@BOTH
def test_a_copy_needs_writable_targets_of_the_same_size(kind):
    sums, source = kind([4]), [memoryview(b"abcd")]
    with pytest.raises(ValueError, match="cannot copy 4 bytes to 3"):
        sums.copy(source, [memoryview(bytearray(3))])
    with pytest.raises((BufferError, TypeError)):
        sums.copy(source, [memoryview(b"wxyz")])
    assert (sums.packed, sums.remaining) == (b"", 4)


@pytest.mark.skipif(not native.ENABLED, reason=native.DESCRIPTION)
@pytest.mark.parametrize("size", [-1, 2**32, 2**70, "1"])
def test_invalid_frame_sizes_are_rejected(size):
    with pytest.raises((ValueError, OverflowError, TypeError)):
        FrameSums([1, size])


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("compiler", "flags", "emulator", "instructions"),
    [
        ("cc", [], [], ""),
        ("cc", ["-DKVORUM_NO_FOLD"], [], "SSE4.2" if platform.machine() == "x86_64" else ""),
        ("aarch64-linux-gnu-gcc", ["-static"], ["qemu-aarch64"], "ARMv8 CRC32"),
    ],
    ids=["this CPU", "without VPCLMULQDQ", "arm64"],
)
def test_each_implementation_equals_the_bitwise_one(
    tmp_path, compiler, flags, emulator, instructions
):
    if not all(map(shutil.which, [compiler, *emulator])):
        pytest.skip(f"needs {[compiler, *emulator]}")
    sources = [HERE / "src" / "crc32c.c", Path(__file__).with_name("crc32c_main.c")]
    program = tmp_path / "check"
    subprocess.run(
        [compiler, "-O3", *flags, f"-I{HERE / 'src'}", *sources, "-o", program], check=True
    )
    done = subprocess.run([*emulator, program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
    assert instructions in done.stdout
