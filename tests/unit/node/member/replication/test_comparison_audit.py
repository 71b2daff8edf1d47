"""Audits find deletes and conflicts, and nothing else, at a bounded cost. Method: two engines."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import pytest

from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Condition, Event, NamespaceId
from kvorum.node.engine.events.blocks import Delete
from kvorum.node.engine.events.cluster import CheckClaims, Claim, ClaimResults, ListBlocks
from kvorum.node.engine.handlers import anti_entropy
from kvorum.node.engine.index.tombstones import RestoreTombstones
from kvorum.node.member.replication import comparison
from tests.unit.node.engine.handlers.test_anti_entropy import ALL_SLOTS, CHAT, engine, lacking
from tests.unit.node.engine.prompts import fingerprint, item, key_of, record
from tests.unit.node.engine.steps import put


class Pair:
    """Acts as both an auditor's local engine and its client for the peer's."""

    def __init__(self, here: Engine, there: Engine) -> None:
        self.here, self.there = here, there
        self.is_current = False
        self.claimed: list[bytes] = []
        self.auditor = comparison.DeleteAuditor(cast("Any", self), cast("Any", self))

    async def apply(self, event: Event[Any]) -> Any:
        return self.here.handle(event, 0)[0]

    async def differing_slots(self, _: NamespaceId, slots: tuple[int, ...]) -> tuple[int, ...]:
        return slots

    async def audit(self, namespace: NamespaceId, claims: Sequence[Claim]) -> ClaimResults:
        self.claimed += [claim.key for claim in claims]
        return self.there.handle(CheckClaims(namespace, tuple(claims)), 0)[0]

    async def turn(self) -> list[bytes]:
        return [block.key async for block in self.auditor.audit_pages(CHAT, ALL_SLOTS)]


def delete(one: Engine, word: str, now_ms: int) -> None:
    one.handle(Delete(CHAT, fingerprint().digest(), (key_of(word),), (item(word).slot,)), now_ms)


async def test_audit_sends_only_the_winner_of_a_conflict() -> None:
    one, other = engine("a", "b", "x"), engine("y")
    put(other, "chat", "a", content=2, now_ms=5)
    put(other, "chat", "b", content=2, now_ms=5, condition=Condition.OVERWRITE)
    assert await Pair(one, other).turn() == [key_of("a")]
    assert await Pair(other, one).turn() == [key_of("b")]


async def test_audited_delete_removes_only_blocks_stored_before_it() -> None:
    pair = Pair(engine("ab"), engine())
    for word in "ax":
        delete(pair.there, word, 5)
    put(pair.here, "chat", "x", now_ms=6)
    assert await pair.turn() == []
    assert lacking(pair.here, engine()) == {key_of("x")}


@pytest.mark.parametrize("bound", ["CLAIMS_MAX", "SEARCHED_MAX"])
async def test_audit_round_is_bounded_and_the_next_resumes_after_it(
    monkeypatch: pytest.MonkeyPatch, bound: str
) -> None:
    monkeypatch.setattr(anti_entropy, bound, 2)
    monkeypatch.setattr(comparison, "PAGES_MAX", 2)
    pair = Pair(engine(*"abcdefg"), engine())
    await pair.turn()
    assert len(pair.claimed) == 4
    await pair.turn()
    assert sorted(pair.claimed) == sorted(map(key_of, "abcdefg"))


async def test_dropped_tombstone_makes_only_older_blocks_that_the_peer_lacks_suspect() -> None:
    pair = Pair(engine("a", "b", "d"), engine("b"))
    put(pair.here, "chat", "c", now_ms=6)
    delete(pair.there, "d", 5)
    pair.there.handle(RestoreTombstones(CHAT, (), [(item(word).slot, 99) for word in "abc"]), 0)
    page = await pair.apply(ListBlocks(CHAT, ALL_SLOTS, 0))
    assert await pair.auditor.suspect(record("chat"), page.blocks) == {key_of("a"), key_of("d")}
    pair.is_current = True
    assert await pair.auditor.suspect(record("chat"), page.blocks) == {key_of("d")}
