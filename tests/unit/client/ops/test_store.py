"""A store fails over and backs off only while blocks are pending."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.client.config.settings import ClientSettings
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.ops.planner.requests import RequestPlanner
from kvorum.client.ops.planner.store import StorePlan
from kvorum.client.ops.store import StoreRunner, _Block, _Group, _Job, final_result
from kvorum.client.types.results import StoredBlock, StoreOutcome
from kvorum.core.errors import OutcomeUnknownError, OverloadedError
from kvorum.placement.topology import Member
from kvorum.wire.frames.writes import REFUSED, PutResult

_VIEW = SimpleNamespace(strong=False, fingerprint=SimpleNamespace(parts=1))
EVENTUAL = cast("Any", SimpleNamespace(meta=_VIEW))
"""A call in a namespace of the eventual tier, whose blocks have one part."""


class ScriptedStoreRunner(StoreRunner):
    """A store runner that records its steps and takes each outcome from `answers`."""

    def __init__(self, answers: list[bool], down: str = "") -> None:
        nodes = SimpleNamespace(draining_until=0.0)
        health = SimpleNamespace(
            allows=lambda name: name not in down, is_suspect=lambda _: False, of=lambda _: nodes
        )
        transports = cast("Any", (None, SimpleNamespace(closed=False)))
        settings = ClientSettings(attempts_max=len(answers) + 1, retry_budget=0.0)
        self.planner = RequestPlanner(settings, cast("Any", health), ClientStats(), random.uniform)
        super().__init__(transports, self.planner, cast("Any", None))
        self.answers = answers
        self.steps: list[str] = []

    async def _store_at(self, member: Member, blocks: Sequence[_Block], job: _Job) -> None:  # noqa: ARG002
        self.steps.append(member.name)
        for block in blocks:
            if self.answers[len(self.steps) - 1 - self.steps.count("pause")]:
                block.result = StoredBlock(block.index, StoreOutcome.STORED)
            else:
                block.error = OverloadedError("busy")

    async def _pause(self, group: _Group, job: _Job) -> None:  # noqa: ARG002
        self.steps.append("pause")


@pytest.mark.parametrize(
    ("replicas", "answers", "steps"),
    [
        (1, [True], ["a"]),
        (2, [True], ["a"]),
        (2, [False, True], ["a", "b"]),
        (1, [False, True], ["a", "pause", "a"]),
        (2, [False, False, True], ["a", "b", "pause", "a"]),
    ],
)
async def test_store_backs_off_only_after_all_replicas_reject(
    replicas: int, answers: list[bool], steps: list[str]
) -> None:
    members = [Member(zone, zone, 0, f"127.0.0.1:{ord(zone)}") for zone in "ab"]
    store = ScriptedStoreRunner(answers)
    group = _Group(StorePlan(store.planner, tuple(members[:replicas])), [_Block(0, 1)])
    job = _Job(EVENTUAL, cast("Any", None), cast("Any", None), time.monotonic() + 60)
    await store._store_group(group, job, asyncio.Semaphore(1))
    assert store.steps == steps
    assert not group.pending()


async def test_busy_replica_is_retried_when_the_other_is_down() -> None:
    members = tuple(Member(zone, zone, 0, f"127.0.0.1:{ord(zone)}") for zone in "ab")
    store = ScriptedStoreRunner([False, True], down="b")
    group = _Group(StorePlan(store.planner, members), [_Block(0, 1)])
    job = _Job(EVENTUAL, cast("Any", None), cast("Any", None), time.monotonic() + 60)
    await store._store_group(group, job, asyncio.Semaphore(1))
    assert store.steps == ["a", "pause", "a"]


def test_rejected_block_is_final_only_if_its_outcome_is_unknown() -> None:
    """It may have been stored, so a retry could overwrite a later write."""
    unknown = OutcomeUnknownError("no answer came")
    ended = final_result(3, PutResult(REFUSED, unknown))
    assert ended == StoredBlock(3, StoreOutcome.REFUSED, unknown)
    assert final_result(3, PutResult(REFUSED, OverloadedError("busy"))) is None
    stored = final_result(3, PutResult(1, None, 2, 9, ("a", "b"), 3))
    assert stored is not None
    assert (stored.outcome, stored.version) == (StoreOutcome.STORED, 9)
