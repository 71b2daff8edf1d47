"""The workload of real and simulated workers: look up a prompt, then fetch or store it.

One prompt in ten is new, so misses, stores and replication run alongside reads.
"""

from __future__ import annotations

from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.client import Fingerprint

BLOCK_TOKENS: Final = 16
BLOCKS: Final = 4
"""Blocks per prompt."""
BLOCK_BYTES: Final = 256 << 10
NEW: Final = 0.1
"""Share of prompts that are new."""
NAMESPACE: Final = "scale"
FINGERPRINT: Final = Fingerprint(
    model="bench/scale", weights_revision="1", tokenizer="none", adapter="none", kv_dtype="uint8",
    layout="opaque", layers=1, kv_heads=1, head_size=1, rope="none", tp_size=1, pp_size=1,
    cp_size=1, block_tokens=BLOCK_TOKENS, codec_class="lossless",
)  # fmt: skip


def prompt(number: int, owner: int = 0) -> NDArray[np.uint32]:
    """Return the token ids of a prompt; those of different numbers or owners share no block."""
    tokens = np.arange(BLOCKS * BLOCK_TOKENS, dtype=np.uint32)
    tokens[0], tokens[1] = number, owner
    return tokens
