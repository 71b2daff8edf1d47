"""One run of a scenario: clients at work, the fault, what comes after it, and the judgement."""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvorum.cli.chaos.actor import NAMESPACE as STRONG
from kvorum.cli.chaos.crowd import Crowd
from kvorum.cli.chaos.ground import Ground
from kvorum.cli.chaos.harm import Harm
from kvorum.cli.chaos.journal import Answer, Journal, Outage, Phase
from kvorum.cli.chaos.judging import invented, judge
from kvorum.cli.chaos.outcome import Outcome
from kvorum.cli.chaos.patience import Patience
from kvorum.cli.chaos.pipes import Pipes
from kvorum.cli.chaos.promptload import NAMESPACE as PROMPTS
from kvorum.cli.chaos.promptload import REPLICAS, PromptLoad, policy_of
from kvorum.cli.chaos.reach import Reach, Writers
from kvorum.cli.chaos.replicas import Replicas
from kvorum.cli.chaos.rivals import Rivals
from kvorum.cli.chaos.scenarios import Scenario
from kvorum.cli.chaos.strongload import Load
from kvorum.client import NamespacePolicy
from kvorum.core.errors import DeadlineError

NAMESPACES: Final = (STRONG, PROMPTS)
"""What a run makes."""

CONNECT_S: Final = 60.0
SETTLE_S: Final = 90.0
"""Seconds to wait at most for what should happen by itself; longer than any criterion allows."""

_BEFORE: Final = 0.25
_DURING: Final = 0.35
_AFTER: Final = 0.4
_STRONG_REST_S: Final = 0.05
_POLL_S: Final = 0.5
_WRITE_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Plan:
    """How a run goes.

    Attributes:
        duration_s: seconds that the clients work; longer if the fault takes longer.
        seed: whom it hits, and what clients do. Real processes do not repeat a run exactly.
        folder: where histories go.
        tell: is told how far it is.
        fault_s: seconds that the fault lasts; None for a third of the duration.
        blocks: small blocks that clients store during the fault, besides.
    """

    duration_s: float
    seed: int
    folder: Path
    tell: Callable[[str], None] = lambda _: None
    fault_s: float | None = None
    blocks: int = 0

    @property
    def span_s(self) -> float:
        """Seconds that the fault lasts."""
        return self.duration_s * _DURING if self.fault_s is None else self.fault_s

    @property
    def whole_s(self) -> float:
        """Seconds that the clients work, unless the fault takes longer than it should."""
        return self.duration_s * (_BEFORE + _AFTER) + self.span_s


class Run:
    """Runs one scenario once.

    Args:
        scenario: which.
        ground: the cluster.
        reach: the same for its clients.
        plan: how.
    """

    def __init__(self, scenario: Scenario, ground: Ground, reach: Reach, plan: Plan) -> None:
        self._scenario = scenario
        self._ground = ground
        self._plan = plan
        self._zones = reach.zones
        self._begun = 0.0
        self._journal = Journal()
        self._strong = Load(reach, plan.folder, plan.seed, per_zone=1, rest_s=_STRONG_REST_S)
        self._strong.tally.on_done = self._answered
        self._prompts = PromptLoad(reach, plan.folder, self._journal, self._now_s, plan.seed)
        self._replicas = Replicas(
            ground.file, reach.name(PROMPTS), min(REPLICAS, len(reach.zones)), reach.tenant
        )
        self._writers = Writers(reach, PROMPTS, policy_of(reach), _WRITE_S)
        self._rivals = Rivals(self._writers, self._prompts.marker)
        self._crowd = Crowd(self._writers, plan.blocks)
        policy = NamespacePolicy(tier="strong")
        self._watcher = reach.client(STRONG, policy, "", None, CONNECT_S)
        self._pipes = Pipes(self._watcher)

    async def run(self) -> Outcome:
        """Do it all.

        Raises:
            KvorumError: the cluster does not serve before the fault, or not at all after it.
            UnsupportedError: the cluster or this machine does not let it happen.
        """
        async with self._replicas:
            try:
                self._plan.tell("clients connect, and store what they will read")
                await self._watcher.connect(CONNECT_S)
                await self._strong.start(CONNECT_S)
                await self._prompts.start(CONNECT_S)
                await self._writers.start(CONNECT_S)
                if await self._restored() is None:
                    raise DeadlineError("the replicas were not alike before the fault")
                return await self._work()
            finally:
                await self._writers.close()
                await self._prompts.close()
                await self._strong.close()
                await self._watcher.close()

    def _answered(self, zone: str) -> None:
        self._journal.answers.append(Answer(self._now_s(), zone))

    @contextmanager
    def _down(self, names: Collection[str]) -> Iterator[None]:
        outage = Outage(frozenset(names), self._now_s())
        self._journal.outages.append(outage)
        try:
            yield
        finally:
            outage.end_s = self._now_s()

    def _proven(self) -> None:
        self._journal.proven += 1

    def _now_s(self) -> float:
        return time.monotonic() - self._begun

    async def _work(self) -> Outcome:
        over, journal = asyncio.Event(), self._journal
        journal.errors.clear()
        self._begun = time.monotonic()
        async with asyncio.TaskGroup() as group:
            strong = group.create_task(self._strong.run(over))
            others = [
                group.create_task(self._prompts.run(over, self._plan.whole_s)),
                group.create_task(self._rivals.run(over, self._plan.whole_s)),
                group.create_task(self._pipes.watch(over)),
            ]
            try:
                restored_s = await self._hurt()
                least_s = journal.healed_s + self._plan.duration_s * _AFTER
                await asyncio.sleep(max(self._plan.whole_s, least_s) - self._now_s())
            finally:
                journal.end_s = self._now_s()
                over.set()
            self._plan.tell("clients stop; everything is read once more, and checked")
            await asyncio.gather(*others)
            equal_s = await self._wait(self._replicas.are_alike)
            kept = await self._audit()
            await strong
        await self._strong.close()
        await self._prompts.close()
        return await self._judged(
            {
                "serves_again_s": journal.serves_again_s(self._zones),
                "replication_restored_s": restored_s,
                "digests_equal_s": equal_s,
                **kept,
            }
        )

    async def _audit(self) -> dict[str, float | None]:
        """Read everything of the eventual tier that was acknowledged."""
        patience = Patience(self._now_s, self._now_s() + SETTLE_S)
        lost = await self._prompts.audit(SETTLE_S) + await self._crowd.audit(patience)
        rivals = await self._rivals.audit(patience)
        self._journal.wrong += rivals.wrong
        return {
            "blocks_lost": lost + rivals.lost,
            "blocks_stored": self._prompts.stored + self._crowd.stored + rivals.keys,
            "keys_contested": rivals.keys,
            "blocks_split": rivals.split,
            "deletes_undone": rivals.returned,
            "values_unsettled": rivals.unsettled,
            "pipe_fill": self._pipes.fill,
            "pipe_overflows": self._pipes.overflows,
        }

    async def _hurt(self) -> float | None:
        """Let the fault happen; return how long after it all copies were there."""
        journal, plan = self._journal, self._plan
        plan.tell("clients work")
        await asyncio.sleep(plan.duration_s * _BEFORE)
        plan.tell(f"the fault begins: {self._scenario.summary}")
        harm = Harm(
            ground=self._ground,
            watcher=self._watcher,
            marker=self._prompts.marker,
            span_s=plan.span_s,
            restored=self._restored,
            draw=random.Random(plan.seed),  # noqa: S311  # no secret
            begin=lambda: journal.harms.append(self._now_s()),
            down=self._down,
            prove=self._proven,
        )
        journal.fault_s = self._now_s()
        crowd = asyncio.create_task(self._crowd.run(plan.span_s))
        try:
            await self._scenario.act(harm)
            journal.healed_s = self._now_s()
            plan.tell("the fault is over, and the cluster mends itself")
            restored_s = await self._restored()
        finally:
            await crowd  # a busy machine may not store them all while the fault lasts
        await self._wait(self._serves)
        return restored_s

    async def _serves(self) -> bool:
        return self._journal.serves_again_s(self._zones) is not None

    async def _restored(self) -> float | None:
        """Return the seconds until each place was seen alike, and no strong block lacks a copy.

        Clients store all the time, so that at any moment some place may not be alike.
        """
        missing = set(self._replicas.places)

        async def whole() -> bool:
            missing.difference_update(await self._replicas.alike())
            return not missing and not await self._under_replicated()

        return await self._wait(whole)

    async def _under_replicated(self) -> int:
        nodes = await self._watcher.status()
        return sum(
            1 if node.error else node.counters.get("strong_under_replicated", 0) for node in nodes
        )

    async def _wait(self, holds: Callable[[], Awaitable[bool]]) -> float | None:
        """Return the seconds until something holds; None if it never does."""
        begun = time.monotonic()
        while not await holds():
            if time.monotonic() - begun > SETTLE_S:
                return None
            await asyncio.sleep(_POLL_S)
        return time.monotonic() - begun

    async def _judged(self, measured: dict[str, float | None]) -> Outcome:
        histories = [*self._strong.histories, *self._prompts.histories]
        audit = self._strong.auditor.history
        report, lost = await asyncio.to_thread(judge, histories, audit)
        journal, tally = self._journal, self._strong.tally
        errors = Counter({f"strong: {code}": count for code, count in tally.failed.items()})
        before, during = (journal.hit_ratio(phase) for phase in (Phase.BEFORE, Phase.DURING))
        measured |= {
            "faults": journal.proven,
            "prompts_read": min(len(journal.read_in(phase)) for phase in Phase),
            "operations_checked": report.operations,
            "keys_audited": lost.keys,
            "acked_lost": lost.violated,
            "wrong_bytes": invented(report) + journal.wrong + tally.wrong,
            "impossible_keys": report.violated,
            "undecided_keys": len(report.gave_up) + len(lost.gave_up),
            "unread_keys": len(tally.defects),
            "hit_ratio_dip": None if before is None or during is None else before - during,
            "stale_window_s": journal.stale_window_s(),
            "strong_silence_s": journal.silence_s(),
        }
        return Outcome(
            scenario=self._scenario.name,
            limits=self._scenario.limits,
            measured=measured,
            journal=journal,
            errors=dict(sorted((errors + journal.errors).items())),
            troubles=[
                *tally.defects,
                *(f"{one.key}: {one.kind}" for one in report.violations),
            ],
            load_per_core=os.getloadavg()[0] / (os.cpu_count() or 1),
        )
