"""Far words: the few whose distance from the channel's offset a form has no room for.

They are listed apart: places, 32 bits each and ascending, then as many words of 16 bits.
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
    """Return the section that lists the words at these places of a frame."""
    far: Words = words.reshape(-1)[where]
    return where.astype("<u4").tobytes() + far.astype("<u2").tobytes()


def put(sections: Sequence[memoryview], out: Words) -> None:
    """Put the words of the sections of some frames to their places in [frames, words].

    Raises:
        ChecksumError: a section holds something else.
    """
    if not any(sections):
        return
    size = out.shape[1]
    places, words, counts = [], [], []
    for section in sections:
        count, rest = divmod(len(section), _BYTES)
        if rest or count > size:
            raise malformed(f"the far words have {len(section)} bytes")
        places.append(section[: 4 * count])
        words.append(section[4 * count :])
        counts.append(count)
    where = np.frombuffer(b"".join(places), dtype="<u4").astype(np.intp)
    # A place behind its own frame is in the next one, whose checksum then is wrong.
    where += np.repeat(np.arange(0, size * len(counts), size), counts)
    try:
        out.reshape(-1)[where] = np.frombuffer(b"".join(words), dtype="<u2")
    except IndexError as error:
        raise malformed("a far word lies behind the frame") from error
