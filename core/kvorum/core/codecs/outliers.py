"""Outliers: words too far from their channel offset for a narrow encoding.

Their section holds ascending 32-bit positions, followed by the 16-bit words.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from kvorum.core.codecs.channel_offsets import Words
from kvorum.core.codecs.frame import malformed

_BYTES: Final = 6


def pack(words: Words, where: npt.NDArray[np.integer[Any]]) -> bytes:
    """Return the outlier section for these positions of a frame."""
    far: Words = words.reshape(-1)[where]
    return where.astype("<u4").tobytes() + far.astype("<u2").tobytes()


def put(sections: Sequence[memoryview], out: Words) -> None:
    """Write each frame's outliers into `out`, [frames, words].

    Raises:
        ChecksumError: a section is malformed.
    """
    if not any(sections):
        return
    size = out.shape[1]
    places, words, counts = [], [], []
    for section in sections:
        count, rest = divmod(len(section), _BYTES)
        if rest or count > size:
            raise malformed(f"invalid size of the outliers: {len(section)} bytes")
        places.append(section[: 4 * count])
        words.append(section[4 * count :])
        counts.append(count)
    where = np.frombuffer(b"".join(places), dtype="<u4").astype(np.intp)
    # A position beyond its frame lands in the next one and fails that frame's checksum.
    where += np.repeat(np.arange(0, size * len(counts), size), counts)
    try:
        out.reshape(-1)[where] = np.frombuffer(b"".join(words), dtype="<u2")
    except IndexError as error:
        raise malformed("outlier position is beyond the frame") from error
