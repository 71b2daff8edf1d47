"""`ConflictWorkload` detects diverged zones, undone deletes and stale values."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import NamedTuple, cast

import pytest

from kvorum.client import MissReason, NamedValue
from kvorum.tools.chaos.workloads.clients import RetryWindow, ZoneClients
from kvorum.tools.chaos.workloads.conflicts import (
    ConflictingWrites,
    ConflictResult,
    ConflictWorkload,
    tokens_of,
)

NO_RETRY = RetryWindow(lambda: 1.0, 0.0)


class FakeHit(NamedTuple):
    """A fake that serves as both a hit and a fetch result."""

    blocks: list[bytes]
    reason: MissReason | None

    def __bool__(self) -> bool:
        return bool(self.blocks)


class FakeZoneClient:
    """A fake client of one zone, backed by a dictionary."""

    def __init__(self, cluster: dict[int, list[bytes]]) -> None:
        self.held = cluster

    async def store(self, tokens: Sequence[int], data: Sequence[bytes], **_: object) -> bool:
        self.held.setdefault(tokens[0], list(data))
        return True

    async def delete(self, tokens: Sequence[int]) -> None:
        self.held.pop(tokens[0], None)

    async def lookup(self, tokens: Sequence[int], **_: object) -> FakeHit:
        found = self.held.get(tokens[0], [])
        return FakeHit(found, None if found else MissReason.NEVER_STORED)

    async def fetch(self, hit: FakeHit, **_: object) -> FakeHit:
        return hit


def writers(*zones: FakeZoneClient) -> ZoneClients:
    return cast("ZoneClients", SimpleNamespace(clients=zones))


def audit(
    zones: list[FakeZoneClient], tamper: Callable[[ConflictWorkload], None] = lambda _: None
) -> ConflictResult:
    async def run() -> ConflictResult:
        workload = ConflictWorkload(writers(*zones), b"marker")
        for number in range(6):
            await workload._store(number)
        tamper(workload)
        return await workload.audit(NO_RETRY)

    return asyncio.run(run())


def test_audit_passes_when_all_zones_agree() -> None:
    held: dict[int, list[bytes]] = {}
    assert audit([FakeZoneClient(held), FakeZoneClient(held)]) == ConflictResult(keys=8)


def test_audit_counts_unreplicated_keys_as_split() -> None:
    assert audit([FakeZoneClient({}), FakeZoneClient({})]) == ConflictResult(
        keys=8, split=8, returned=2
    )


def test_audit_counts_missing_blocks_as_lost_and_unwritten_bytes_as_wrong() -> None:
    here: dict[int, list[bytes]] = {}
    first, second = FakeZoneClient(here), FakeZoneClient(here)

    def tamper(_: ConflictWorkload) -> None:
        second.held = {prompt: list(blocks) for prompt, blocks in here.items()}
        del second.held[tokens_of(1)[0]]
        for zone in (first, second):
            zone.held[tokens_of(2)[0]][0] = b"other bytes"

    assert audit([first, second], tamper) == ConflictResult(keys=8, lost=2, wrong=1)


def test_audit_detects_a_deleted_prompt_that_reappears() -> None:
    held: dict[int, list[bytes]] = {}

    def tamper(workload: ConflictWorkload) -> None:
        held[tokens_of(4)[0]] = workload.payloads(4, 0)

    assert audit([FakeZoneClient(held), FakeZoneClient(held)], tamper).returned == 1


def value(version: int, text: bytes) -> NamedValue:
    return NamedValue("name", text, version)


@pytest.mark.parametrize(
    ("found", "settled"),
    [
        ([value(7, b"late"), value(7, b"late")], True),
        ([value(7, b"as late"), value(7, b"as late")], True),
        ([value(7, b"late"), value(7, b"as late")], False),
        ([value(7, b"late"), value(5, b"early")], False),
        ([value(5, b"early"), value(5, b"early")], False),
        ([value(7, b"early"), value(7, b"early")], False),
        ([value(9, b"perhaps"), value(9, b"perhaps")], True),
        ([value(9, b"nobody's"), value(9, b"nobody's")], False),
        ([value(7, b"late"), None], False),
        ([None, None], False),
    ],
)
def test_conflict_is_settled_only_if_all_zones_hold_the_latest_value(
    found: list[NamedValue | None], settled: bool
) -> None:
    contest = ConflictingWrites(
        acknowledged={(5, b"early"), (7, b"late"), (7, b"as late")}, unknown={b"perhaps"}
    )
    assert contest.is_settled(found) is settled
