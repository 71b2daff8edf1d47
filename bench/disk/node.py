"""One node with a client, and the shapes of its blocks."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.client import Client, Fingerprint
from kvorum.tools.bench.clients.kvorum import FINGERPRINT

Row = dict[str, object]
CALL_S: Final = 60.0
_WAIT_S: Final = 600.0


def fingerprint(dtype: str, layers: int, heads: int, head_size: int, tokens: int) -> Fingerprint:
    """Return the fingerprint of a model with blocks of `tokens`."""
    return replace(
        FINGERPRINT, kv_dtype=dtype, layout="LKHTD", layers=layers, kv_heads=heads,
        head_size=head_size, block_tokens=tokens,
    )  # fmt: skip


def prompt(number: int, tokens: int) -> NDArray[np.int64]:
    """Return the tokens of a prompt."""
    return np.random.default_rng(number).integers(0, 32_000, tokens)


def counters(client: Client) -> Mapping[str, int]:
    """Return the node's counters; none while it does not respond."""
    return next((status.counters for status in client.status()), {})


def wait_until(what: str, holds: Callable[[], object]) -> None:
    """Poll a condition, and exit if it does not hold in time."""
    deadline_s = time.monotonic() + _WAIT_S
    while not holds():
        if time.monotonic() > deadline_s:
            raise SystemExit(f"timed out after {_WAIT_S:.0f} s waiting until {what}")
        time.sleep(0.02)


def wait_for_disk(client: Client, backlog: int = 0) -> None:
    """Wait until at most `backlog` blocks are not on disk."""
    wait_until(
        "the blocks are on disk",
        lambda: counters(client).get("cold_unwritten_blocks", 0) <= backlog,
    )
