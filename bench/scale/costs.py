"""CPU costs of operations and their variation, as measured by `bench.scale.calibrate`."""

from __future__ import annotations

import json
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

FILE: Final = Path(__file__).with_name("calibration.json")


@dataclass(frozen=True, slots=True)
class Cost:
    """CPU seconds of one operation on the client and on the node."""

    client_s: float
    node_s: float


@dataclass(frozen=True, slots=True)
class Measured:
    """The throughput of a real cluster that shares one machine with its workers.

    Attributes:
        nodes: number of nodes.
        workers: number of closed-loop worker processes.
        throughput: prompts per second on an otherwise idle machine, derived from CPU time.
    """

    nodes: int
    workers: int
    throughput: float


@dataclass(frozen=True, slots=True)
class Costs:
    """The contents of the calibration file.

    Attributes:
        lookup: cost of looking up a prompt.
        fetch: cost of fetching its blocks.
        store: cost of storing its blocks.
        replicate_s: CPU seconds to replicate them once, on both nodes together.
        idle_s: CPU seconds that an idle node uses per second.
        spread: operation cost as a multiple of the mean, at evenly spaced quantiles.
        measured: real clusters against which the model is validated.
    """

    lookup: Cost
    fetch: Cost
    store: Cost
    replicate_s: float
    idle_s: float
    spread: tuple[float, ...]
    measured: tuple[Measured, ...]

    @classmethod
    def read(cls, path: Path = FILE) -> Self:
        """Load a calibration file."""
        found = json.loads(path.read_text())
        for name in ("lookup", "fetch", "store"):
            found[name] = Cost(**found[name])
        found["spread"] = tuple(found["spread"])
        found["measured"] = tuple(Measured(**one) for one in found["measured"])
        del found["machine"]
        return cls(**found)

    def vary(self, rng: random.Random) -> float:
        """Sample one operation's cost as a multiple of the mean."""
        return rng.choice(self.spread)
