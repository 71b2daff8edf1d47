"""Prompts with Zipf popularity."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Self, TypeAlias

import numpy as np
from numpy.typing import NDArray

from bench.scale.work import FINGERPRINT, prompt
from kvorum.core.keys import Chain, chain

Floats: TypeAlias = NDArray[np.float64]

SKEW: Final = 0.9
"""Zipf exponent. With 20,000 prompts, the most popular one gets about 5 % of the reads."""


@dataclass(frozen=True, slots=True)
class Population:
    """Prompts in descending order of popularity.

    Attributes:
        chains: each prompt's keys.
        rates: each prompt's share of the reads.
    """

    chains: tuple[Chain, ...]
    rates: Floats

    @classmethod
    def draw(cls, count: int, salt: bytes, skew: float) -> Self:
        """Return `count` prompts, whose keys and slots are pseudorandom."""
        rates = np.arange(1, count + 1.0) ** -skew
        chains = tuple(chain(FINGERPRINT, salt, prompt(number)) for number in range(count))
        return cls(chains, rates / rates.sum())
