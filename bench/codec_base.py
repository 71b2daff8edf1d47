"""The base tensor for the `delta` codec in `bench.codecs`.

It models two prompts that diverge in the middle of a block, such as after a date or a name that a
template fills in.
"""

from __future__ import annotations

from typing import Any

import numpy as np


def base_of(kv: Any) -> Any:
    """Return a copy of KV [..., tokens, head_size] with different tokens in its second half."""
    half = kv.shape[-2] // 2
    return np.concatenate([kv[..., :half, :], kv[..., : kv.shape[-2] - half, :]], axis=-2)
