"""A prompt with its KV, and the few steps that most tests take with one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Self

import numpy as np
import numpy.typing as npt

from kvorum.client import Client, ClientSettings, Fetched, Fingerprint, StoreResult
from kvorum.client.lowlevel.chains import ChainOps
from tests.integration.support.values import TENSORS, draw_kv, draw_tokens

TIMEOUT_S: Final = 20.0
"""The budget and deadline for tests that are not about timing; the machine may be slow."""

NO_HEDGING: Final = ClientSettings(hedge_budget=0.0, hedge_burst=0, stall_s=5.0)
"""Settings for a client that waits for the nearest replica and never hedges."""


@dataclass(frozen=True, slots=True)
class Prompt:
    """Token ids of whole blocks, and the KV that some worker computed for them."""

    tokens: list[int]
    kv: npt.NDArray[np.generic]

    @classmethod
    def draw(cls, blocks: int, *seeds: int, fingerprint: Fingerprint = TENSORS) -> Self:
        """Return a prompt that `seeds` alone determine."""
        tokens = draw_tokens(blocks * fingerprint.block_tokens, *seeds)
        return cls(tokens, draw_kv(blocks, *seeds, fingerprint=fingerprint))

    def other_kv(self, *seeds: int, fingerprint: Fingerprint = TENSORS) -> Prompt:
        """Return the same tokens with other KV, as another honest worker might compute."""
        blocks = len(self.tokens) // fingerprint.block_tokens
        return Prompt(self.tokens, draw_kv(blocks, *seeds, fingerprint=fingerprint))


def store(client: Client, prompt: Prompt, *, overwrite: bool = False) -> StoreResult:
    """Store a prompt; nothing of it may be refused."""
    result = client.store(prompt.tokens, prompt.kv, overwrite=overwrite, deadline_s=TIMEOUT_S)
    if result.refused:
        raise AssertionError(f"refused: {result.errors}")
    return result


def load(client: Client, tokens: list[int]) -> Fetched:
    """Look a prompt up and fetch what was found."""
    hit = client.lookup(tokens, budget_s=TIMEOUT_S)
    return client.fetch(hit, deadline_s=TIMEOUT_S)


def same_kv(fetched: Fetched, prompt: Prompt) -> bool:
    """Whether what was fetched is, bit for bit, the beginning of the prompt's KV."""
    if fetched.kv is None:
        return False
    return fetched.kv.tobytes() == prompt.kv[:, :, :, : fetched.tokens].tobytes()


def delete_tail(client: Client, keys: Sequence[bytes], first_block: int) -> None:
    """Delete the blocks of a chain from `first_block` on."""
    chains = ChainOps(client)
    blocks = list(zip(keys, chains.slots(keys), strict=True))
    chains.delete_blocks(dict(blocks[first_block:]), set())
