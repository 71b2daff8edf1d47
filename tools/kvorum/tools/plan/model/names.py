"""Reads the sizes that a model's name states, as in "Qwen3-30B-A3B"."""

from __future__ import annotations

import enum
import re
from typing import Final, NamedTuple


class Measure(enum.Enum):
    """What a size in a name counts."""

    TOTAL = "parameters"
    ACTIVE = "active parameters"
    EFFECTIVE = "parameters outside the embeddings"
    ONE_EXPERT = "parameters with one expert per layer"


class StatedSize(NamedTuple):
    """A size, and its text in the name."""

    text: str
    measure: Measure
    parameters: float


_SIZE: Final = re.compile(
    r"(?<![a-z0-9.])(?P<prefix>[ae]|\d{1,3}x)?(?P<number>\d{1,4}(?:\.\d{1,2}|(?<=\b\d)_\d)?)"
    r"(?P<unit>[mbt])(?P<experts>[-_]\d+e)?(?![a-z0-9])",
    re.IGNORECASE,
)
_UNITS: Final = {"m": 1e6, "b": 1e9, "t": 1e12}
_PARAMETERS_MIN: Final = 20e6
"""A smaller number is a context length, as in "Qwen2.5-7B-Instruct-1M"."""


def sizes_in(name: str) -> list[StatedSize]:
    """Return the first size of each measure. Later ones count other things, such as tokens."""
    sizes: dict[Measure, StatedSize] = {}
    for found in _SIZE.finditer(name):
        prefix = (found["prefix"] or "").lower()
        if prefix.endswith("x"):  # 8x7B
            measure = Measure.ONE_EXPERT
        elif prefix == "e":  # E4B
            measure = Measure.EFFECTIVE
        elif prefix or found["experts"]:  # A3B and 17B-128E
            measure = Measure.ACTIVE
        else:
            measure = Measure.TOTAL
        parameters = float(found["number"].replace("_", ".")) * _UNITS[found["unit"].lower()]
        if parameters >= _PARAMETERS_MIN:
            sizes.setdefault(measure, StatedSize(found[0], measure, parameters))
    return list(sizes.values())


def spelled(parameters: float) -> str:
    """Return a number of parameters as a name would state it."""
    return f"{parameters / 1e9:,.1f}B" if parameters >= 1e9 else f"{parameters / 1e6:.0f}M"
