"""Fault profiles: the kinds of faults in a run, and their relative frequencies."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Kinds:
    """Which faults a run has, and how often in relation to each other."""

    weights: tuple[tuple[str, int], ...]

    @classmethod
    def of(cls, **weights: int) -> Kinds:
        return cls(tuple(weights.items()))


ALL = Kinds.of(
    kill=6,
    power=6,
    kill_all=1,
    power_all=2,
    cut=6,
    isolate=4,
    split=2,
    one_way=4,
    flap=2,
    pause=4,
    slow=4,
    stale=2,
    relapse=2,
    slow_disk=3,
    sync_fails=1,
    full=2,
    lose_disk=1,
    rot=1,
    poison=3,
    jump=2,
    drift=2,
)
# Leaders are isolated repeatedly while they have unreplicated entries.
PARTITIONS = Kinds.of(
    exile=5, isolate=6, lame=4, doze=4, split=3, one_way=5, cut=4, flap=2, pause=4, slow=3, stale=6
)
# The page cache is lost repeatedly.
POWER = Kinds.of(
    power=8, power_all=4, blackout=5, relapse=8, kill=4, kill_all=2, isolate=2, doze=2, slow_disk=6
)
DISKS = Kinds.of(
    lose_disk=4, rot=4, sync_fails=4, full=5, slow_disk=4, power=4, kill=4, isolate=2, jump=1
)
# Mostly scripted sequences, which random faults rarely produce.
CONTRIVED = Kinds.of(overtaken=6, false_alarm=4, kill=1, power=1, cut=1)
FAULT_PROFILES = (ALL, ALL, ALL, CONTRIVED, PARTITIONS, PARTITIONS, POWER, POWER, DISKS)
"""One for each seed in turn; the tenth is calm, see `CalmFaults`."""
# The stock engine never syncs, so a power loss reveals nothing about its Raft.
STOCK = Kinds.of(kill=6, kill_all=1, cut=8, isolate=3, one_way=2, flap=2, pause=4, slow=5, drift=1)
