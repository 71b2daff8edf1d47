"""Rivals notice if zones disagree, if a delete is undone, and if an older value has stayed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import NamedTuple, cast

import pytest

from kvorum.cli.chaos.workloads.clients import RetryWindow, ZoneClients
from kvorum.cli.chaos.workloads.conflicts import (
    ConflictingWrites,
    ConflictResult,
    ConflictWorkload,
    tokens_of,
)
from kvorum.client import MissReason, NamedValue

IMPATIENT = RetryWindow(lambda: 1.0, 0.0)


class Found(NamedTuple):
    """A hit and what is fetched of it."""

    blocks: list[bytes]
    reason: MissReason | None

    def __bool__(self) -> bool:
        return bool(self.blocks)


class Zone:
    """A client whose zone holds what its cluster gave it."""

    def __init__(self, cluster: dict[int, list[bytes]]) -> None:
        self.held = cluster

    async def store(self, tokens: Sequence[int], data: Sequence[bytes], **_: object) -> bool:
        self.held.setdefault(tokens[0], list(data))
        return True

    async def delete(self, tokens: Sequence[int]) -> None:
        self.held.pop(tokens[0], None)

    async def lookup(self, tokens: Sequence[int], **_: object) -> Found:
        found = self.held.get(tokens[0], [])
        return Found(found, None if found else MissReason.NEVER_STORED)

    async def fetch(self, hit: Found, **_: object) -> Found:
        return hit


def writers(*zones: Zone) -> ZoneClients:
    return cast("ZoneClients", SimpleNamespace(clients=zones))


def audit(
    zones: list[Zone], harm: Callable[[ConflictWorkload], None] = lambda _: None
) -> ConflictResult:
    async def run() -> ConflictResult:
        rivals = ConflictWorkload(writers(*zones), b"marker")
        for number in range(6):
            await rivals._store(number)
        harm(rivals)
        return await rivals.audit(IMPATIENT)

    return asyncio.run(run())


def test_zones_that_hold_the_same_are_settled() -> None:
    held: dict[int, list[bytes]] = {}
    assert audit([Zone(held), Zone(held)]) == ConflictResult(keys=8)


def test_zones_that_never_heard_of_one_another_are_split() -> None:
    assert audit([Zone({}), Zone({})]) == ConflictResult(keys=8, split=8, returned=2)


def test_what_is_gone_in_any_zone_is_lost_and_what_is_nobodys_is_wrong() -> None:
    here: dict[int, list[bytes]] = {}
    first, second = Zone(here), Zone(here)

    def harm(_: ConflictWorkload) -> None:
        second.held = {prompt: list(blocks) for prompt, blocks in here.items()}
        del second.held[tokens_of(1)[0]]
        for zone in (first, second):
            zone.held[tokens_of(2)[0]][0] = b"other bytes"

    assert audit([first, second], harm) == ConflictResult(keys=8, lost=2, wrong=1)


def test_a_deleted_prompt_that_is_there_again_is_noticed() -> None:
    held: dict[int, list[bytes]] = {}

    def harm(rivals: ConflictWorkload) -> None:
        held[tokens_of(4)[0]] = rivals.payloads(4, 0)

    assert audit([Zone(held), Zone(held)], harm).returned == 1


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
def test_the_latest_value_stays_everywhere(found: list[NamedValue | None], settled: bool) -> None:
    contest = ConflictingWrites(
        acknowledged={(5, b"early"), (7, b"late"), (7, b"as late")}, unknown={b"perhaps"}
    )
    assert contest.is_settled(found) is settled
