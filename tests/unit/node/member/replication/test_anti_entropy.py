"""AntiEntropy: absent members are detected and substituted promptly; migrations are excluded."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from kvorum.core.errors import NamespaceNotFoundError
from kvorum.node.engine.events.base import NamespaceId, Policy, Replicate
from kvorum.node.engine.events.cluster import NamespaceDigest, NamespaceVersion
from kvorum.node.engine.replication_queue import ReplicationQueue
from kvorum.node.member.cluster.hot_slots import HotSlots
from kvorum.node.member.replication import anti_entropy
from kvorum.node.member.replication.anti_entropy import AntiEntropy
from kvorum.node.member.replication.throttle import BackfillThrottle
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member

MEMBERS = tuple(Member(f"n{zone}", zone, 0, f"n{zone}:1") for zone in "abc")
DELETED = NamespaceId("default", "deleted")
OTHER = Member("other", "a", 1, "other:1")


class EndlessComparer:
    """A comparison that never ends."""

    def __init__(self, *_: object) -> None:
        """Compare nothing."""
        self.pins = SimpleNamespace(retain=lambda _: None, is_midway=lambda _: False)

    async def versions(self, _names):
        return {}

    async def missing(self, *_: object, **__: object) -> AsyncIterator[tuple[()]]:
        while True:
            await asyncio.sleep(1.0)
            yield ()


@asynccontextmanager
async def repairing(
    repair_s: float, refresh_absences: Callable[[], frozenset[str]]
) -> AsyncIterator[asyncio.Queue[Replicate]]:
    """Repair at a node that owns the lower slots and serves all; yield what its peer is offered."""
    stream = SimpleNamespace(peer=MEMBERS[1], connected=True, queue=ReplicationQueue(100, 1 << 20))
    offered: asyncio.Queue[Replicate] = asyncio.Queue()
    stream.offer, stream.is_draining = offered.put_nowait, False
    stream.wait_acknowledged = AsyncMock()
    record = SimpleNamespace(id=NamespaceId("default", "ns"), deleted=False, policy=Policy(2))
    gone = SimpleNamespace(id=DELETED, deleted=False, policy=Policy(2))
    limits: Any = SimpleNamespace(pipe_entries_max=100, pipe_bytes_max=1 << 20)
    made = partial(AntiEntropy, zone_copies=None)(
        cast("Any", SimpleNamespace(repair_s=repair_s, cold_dir="")),
        cast(
            "Any",
            SimpleNamespace(
                map=ClusterMap("c", 1, (*MEMBERS, OTHER), SlotMap.even(2)),
                serves=lambda _: True,
                unserved=tuple,
            ),
        ),
        cast(
            "Any",
            SimpleNamespace(
                streams={"nb": stream},
                absences=SimpleNamespace(refresh=refresh_absences, names=frozenset({"nc"})),
                hot=HotSlots(),
                repair_throttle=BackfillThrottle(limits, 1),
            ),
        ),
        cast(
            "Any",
            SimpleNamespace(
                records=lambda: (gone, record),
                clock=SimpleNamespace(now_ms=lambda: 1),
                apply=AsyncMock(
                    return_value=[NamespaceVersion(one.id, 1, False) for one in (gone, record)]
                ),
            ),
        ),
        cast("Any", None),
        cast("Any", SimpleNamespace(draining=False, identity=SimpleNamespace(member=MEMBERS[0]))),
    )
    running = asyncio.ensure_future(made.run())
    try:
        async with asyncio.timeout(20):
            yield offered
    finally:
        running.cancel()
        await asyncio.wait((running,))
    assert running.cancelled(), running.exception()


async def test_absences_are_refreshed_during_a_long_comparison(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(anti_entropy, "ReplicaComparer", EndlessComparer)
    refreshes: asyncio.Queue[None] = asyncio.Queue()

    def refresh_absences() -> frozenset[str]:
        refreshes.put_nowait(None)
        return frozenset()

    async with repairing(0.01, refresh_absences):
        for _ in range(3):
            await refreshes.get()


class LackingComparer(EndlessComparer):
    """The peer lacks one block of a migrating slot, and one of a slot that the shard owns."""

    async def missing(self, *_: object, **__: object) -> AsyncIterator[Any]:
        space = NamespaceId("t", "n")
        yield [Replicate(space, b"key", slot, 2, 0, 0, overwrite=False) for slot in (9_000, 3)]

    async def differing_slots(self, *_):
        return []


async def test_repair_for_an_absent_member_starts_without_waiting_for_a_round(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(anti_entropy, "ReplicaComparer", LackingComparer)
    async with repairing(3_600.0, lambda: frozenset({"nc"})) as offered:
        await offered.get()


async def test_repair_skips_slots_that_are_migrating(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(anti_entropy, "ReplicaComparer", LackingComparer)
    async with repairing(0.01, lambda: frozenset({"nc"})) as offered:
        assert (await offered.get()).slot == 3


class DeletingComparer(LackingComparer):
    """The peer has deleted the first namespace of a round."""

    async def missing(self, *arguments: object, **_: object) -> AsyncIterator[Any]:
        if arguments[0] == DELETED:
            raise NamespaceNotFoundError("not found")
        async for found in super().missing():
            yield found


async def test_deleted_namespace_does_not_end_a_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(anti_entropy, "ReplicaComparer", DeletingComparer)
    async with repairing(0.01, lambda: frozenset({"nc"})) as offered:
        await offered.get()


@pytest.mark.parametrize(("rooms", "sent"), [([20, 30, 90], 8), ([20, 30, 0], 5), ([20, 5], 2)])
async def test_one_round_continues_while_the_peer_offers_more_room(rooms, sent):
    comparer = anti_entropy.ReplicaComparer(
        MEMBERS[1], Mock(), Mock(), Mock(**{"identity.map_digest": b""})
    )
    blocks = tuple(SimpleNamespace(number=number, size_bytes=10) for number in range(8))

    async def find_missing(*_, **__):
        yield blocks[:6]
        yield blocks[6:]

    digests = [NamespaceDigest((), 0, room > 0, room) for room in rooms]
    comparer._fetch_digest = AsyncMock(side_effect=digests)
    comparer._find_missing = find_missing
    steps = comparer.compare(DELETED, (), releasing=False, delivered=AsyncMock(return_value=True))
    assert [block async for step in steps for block in step] == list(blocks[:sent])
