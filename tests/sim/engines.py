"""Selects the engine of a run: the hardened one, that one without one fix, or stock pysyncobj."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from types import ModuleType
from unittest.mock import patch

from kvorum.consensus.embedded import raft, requests, snapshots
from tests.sim import stock
from tests.sim.ablations import ABLATIONS
from tests.sim.cluster import Cluster
from tests.sim.embedded import LOG_ENTRIES_MAX, EmbeddedNode
from tests.sim.fault_profiles import FAULT_PROFILES, STOCK
from tests.sim.process import Process, running
from tests.sim.run import Plan, Report, run
from tests.sim.source_patches import patched
from tests.sim.subjects import ModelSubject, ShardSubject

THINK_S = 0.1
CALM_THINK_S = 2.0
"""Long enough that an isolated follower often has a complete log and could be elected."""


@dataclass(frozen=True)
class Choice:
    """What to simulate.

    Attributes:
        ablate: name of the fix that is left out; empty for none.
    """

    voters: int = 3
    is_stock: bool = False
    is_shard: bool = False
    ablate: str = ""


def simulate(seed: int, choice: Choice) -> Report:
    """Run one seed of a choice."""
    if choice.is_stock:
        plan = Plan(voters=choice.voters, kinds=STOCK, subject=None, clients=30, think_s=0.4)
        with stock.installed():
            return run(seed, make_stock, plan)
    subject = ShardSubject() if choice.is_shard else ModelSubject()
    profile = seed % (len(FAULT_PROFILES) + 1)
    plan = Plan(
        voters=choice.voters,
        subject=subject,
        log_entries_max=LOG_ENTRIES_MAX,
        kinds=FAULT_PROFILES[min(profile, len(FAULT_PROFILES) - 1)],
        calm=profile == len(FAULT_PROFILES),
        think_s=CALM_THINK_S if profile == len(FAULT_PROFILES) else THINK_S,
    )
    cuts = ABLATIONS[choice.ablate] if choice.ablate else ()
    with noted_logs(), small_bounds(), patched(cuts):
        return run(seed, lambda process, cluster: EmbeddedNode(process, cluster, subject), plan)


def make_stock(process: Process, cluster: Cluster) -> stock.StockNode:
    """One incarnation of a replica on the stock library."""
    return stock.StockNode(process, cluster.network, cluster.oracle, cluster.names)


class _Notes(logging.Handler):
    """Puts what a replica logs into the trace of its run."""

    def emit(self, record: logging.LogRecord) -> None:
        process = running()
        process.world.note(process.name, f"logs: {record.getMessage()}"[:200])
        if record.name.startswith("pysyncobj") and record.levelno >= logging.CRITICAL:
            process.on_error(process, record.getMessage())


BOUNDS: dict[ModuleType, dict[str, int]] = {
    requests: {"APPLY_ENTRIES_MAX": 8},
    raft: {"BATCH_ENTRIES_MAX": 3},
    snapshots: {"SNAPSHOT_PIECE_BYTES": 400, "_SYNC_EVERY_BYTES": 1000},
}


@contextmanager
def small_bounds() -> Iterator[None]:
    """Shrink all batch and chunk limits, so that even a short run splits its data."""
    with ExitStack() as stack:
        for module, values in BOUNDS.items():
            for name, value in values.items():
                stack.enter_context(patch.object(module, name, value))
        yield


@contextmanager
def noted_logs() -> Iterator[None]:
    """Have the engine's log lines in the trace, and nowhere else."""
    loggers = [logging.getLogger(name) for name in ("kvorum.consensus", "pysyncobj")]
    handler = _Notes()
    for logger in loggers:
        logger.addHandler(handler)
        logger.propagate = False
    try:
        yield
    finally:
        for logger in loggers:
            logger.propagate = True
            logger.removeHandler(handler)
