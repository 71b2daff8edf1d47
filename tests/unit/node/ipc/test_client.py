"""The port, both ends: order, errors, namespaces, effects, and grants that always end."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest

from kvorum.core.errors import (
    InternalError,
    NamespaceNotFoundError,
    OverloadedError,
    UnavailableError,
)
from kvorum.core.keys import slot_of
from kvorum.node.engine.events import (
    AbortWriteBatch,
    ApplyNamespace,
    BeginReadBatch,
    BeginReplica,
    BeginWriteBatch,
    CommitWriteBatch,
    Condition,
    EndRead,
    Event,
    NamespaceId,
    NamespaceRecord,
    Policy,
    ReplicaBlock,
    Replicate,
    Snapshot,
    WriteItem,
)
from kvorum.node.ipc import client, server
from kvorum.node.ipc.messages import Ping, PromoteCold, TakeSnapshot
from tests.integration.support.settling import eventually_async
from tests.unit.node.ipc.connected import Connected, connected
from tests.unit.node.stand import OPAQUE, ROOT, SPACE


def key(number: int) -> bytes:
    return bytes([100 + number]) * 64


def begin(*numbers: int) -> BeginWriteBatch:
    """Ask for leave to write blocks of one page."""
    items = [WriteItem(key(n), ROOT, 0, slot_of(key(n)), 0, 1, (4_096,), (1,)) for n in numbers]
    return BeginWriteBatch(SPACE, OPAQUE.digest(), "w", Condition.IF_ABSENT, items)


async def store(one: Connected, *numbers: int) -> None:
    batch = await one.driver.tell(begin(*numbers))
    await one.driver.tell(CommitWriteBatch(batch.grant_id, tuple(range(len(numbers)))))


def store_here(one: Connected, *numbers: int) -> None:
    """Store beside the engine, as the data process does for clients of its own."""
    tell = one.made.driver.tell
    batch = tell(begin(*numbers))
    tell(CommitWriteBatch(batch.grant_id, tuple(range(len(numbers)))))


async def open_grants(one: Connected) -> int:
    """Reads and writes that are open when all replies to what was sent before are here."""
    await one.driver.tell(Ping())  # behind it comes what gives back what nobody waited for
    status = await one.driver.status()
    return status.open_reads + status.open_writes


async def test_what_a_store_causes_comes_ahead_of_its_reply() -> None:
    async with connected() as one:
        await store(one, 1, 2)
        assert [effect.key for effect in one.effects if isinstance(effect, Replicate)] == [
            key(1),
            key(2),
        ]
        snapshot = await one.driver.snapshot(SPACE, key(1))
        assert isinstance(snapshot, Snapshot)
        assert snapshot.block.key == key(1)
        one.driver.post(EndRead(snapshot.grant_id))
        assert await open_grants(one) == 0


async def test_namespaces_are_known_on_both_sides_when_the_reply_is_here() -> None:
    async with connected() as one:
        await one.driver.tell(Ping())
        assert one.driver.records() == one.made.driver.engine.namespaces()
        name = NamespaceId("default", "new")
        made = NamespaceRecord(name, OPAQUE, Policy(1), revision=1)
        gone = NamespaceRecord(name, OPAQUE, Policy(1), revision=2, deleted=True)
        for record in (made, gone):
            assert await one.driver.tell(ApplyNamespace(record))
            assert one.driver.record(name) == record
        assert not await one.driver.tell(ApplyNamespace(gone))
        with pytest.raises(NamespaceNotFoundError):
            one.driver.namespace(name)
        assert one.driver.namespace(SPACE).fingerprint == OPAQUE


async def test_a_refusal_is_raised_where_it_was_asked_for_and_what_follows_goes_on() -> None:
    async with connected() as one:
        gone = BeginReadBatch(NamespaceId("default", "none"), OPAQUE.digest(), [])
        with pytest.raises(NamespaceNotFoundError):
            await one.driver.tell(gone)
        kinds = await one.driver.tell_all([gone, Ping(), EndRead(77)])
        assert [type(kind) for kind in kinds] == [NamespaceNotFoundError, type(None), InternalError]


async def test_a_defect_is_a_typed_error_and_the_port_lives_on(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def defect(_: object) -> None:
        raise ZeroDivisionError

    async with connected({PromoteCold: defect}) as one:
        with pytest.raises(InternalError):
            await one.driver.tell(PromoteCold(SPACE, ()))
        await one.driver.tell(Ping())
    assert "ZeroDivisionError" in caplog.text


def block(number: int) -> ReplicaBlock:
    return ReplicaBlock(
        namespace=SPACE,
        fingerprint_digest=OPAQUE.digest(),
        key=key(number),
        parent=ROOT,
        index=0,
        slot=slot_of(key(number)),
        group=5,
        clock=1 << 16,
        stored_ms=0,
        overwrite=False,
        frame_sizes=((4_096,),),
        frame_crc32c=((1,),),
    )


@pytest.mark.parametrize(
    "granting",
    [
        begin(2, 3),
        BeginReadBatch(SPACE, OPAQUE.digest(), [(key(1), 0, 0)]),
        BeginReplica(block(4)),
        TakeSnapshot(SPACE, key(1)),
    ],
    ids=lambda event: type(event).__name__,
)
async def test_what_nobody_waits_for_is_given_back(granting: Event[Any]) -> None:
    """Goal: a caller that is cancelled before its reply comes, or just as it came, leaves nothing.

    Method: cancel after so many rounds of the loop, until the reply was there in time.
    """
    async with connected() as one:
        await store(one, 1)
        for rounds in range(20):
            asking = asyncio.ensure_future(one.driver.tell(granting))
            for _ in range(rounds):
                await asyncio.sleep(0)
            if asking.done():
                break
            asking.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await asking
            assert await open_grants(one) == 0
        else:
            pytest.fail("no reply came")
        assert await open_grants(one) > 0, "an answer that was heard is the caller's"


async def test_several_requests_that_are_cancelled_give_all_back() -> None:
    async with connected() as one:
        asking = asyncio.ensure_future(one.driver.tell_all([begin(1), begin(2), begin(3)]))
        await asyncio.sleep(0)
        asking.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asking
        assert await open_grants(one) == 0


async def test_of_several_requests_all_are_sent_or_none(monkeypatch: pytest.MonkeyPatch) -> None:
    """Goal: whoever is refused for want of room knows what the engine has heard."""
    async with connected() as one:
        batches = [await one.driver.tell(begin(number)) for number in range(3)]
        commits = [CommitWriteBatch(batch.grant_id, (0,)) for batch in batches]
        with monkeypatch.context() as patched:
            patched.setattr(client, "CALLS_MAX", 2)
            with pytest.raises(OverloadedError):
                await one.driver.tell_all(commits)
        assert (await one.driver.status()).blocks == 0
        await one.driver.tell_all(commits)
        assert (await one.driver.status()).blocks == 3


async def test_a_request_without_a_reply_fails_and_what_comes_late_is_given_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: a data process that does not read, beats that pass quickly."""
    monkeypatch.setattr(client, "TICK_S", 0.01)
    monkeypatch.setattr(client, "SILENT_TICKS", 1_000_000)
    async with connected() as one:
        watching = asyncio.ensure_future(one.driver.watch())
        transport: Any = one.server._transport
        transport.pause_reading()
        with pytest.raises(UnavailableError):
            await one.driver.tell(begin(1))
        transport.resume_reading()
        assert await open_grants(one) == 0
        watching.cancel()


async def test_a_silent_data_process_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "TICK_S", 0.01)
    async with connected() as one:
        transport: Any = one.server._transport
        transport.pause_reading()
        with pytest.raises(UnavailableError) as caught:
            await one.driver.watch()
        assert "silent" in str(caught.value)
        transport.resume_reading()


async def test_when_the_data_process_ends_all_who_wait_hear_it() -> None:
    async with connected() as one:
        never = asyncio.get_running_loop().create_future()
        one.server._handlers[PromoteCold] = lambda _: never
        asking = asyncio.ensure_future(one.driver.tell(PromoteCold(SPACE, ())))
        watching = asyncio.ensure_future(one.driver.watch())
        await one.driver.tell(Ping())
        transport: Any = one.server._transport
        transport.abort()
        for waiting in (asking, watching):
            with pytest.raises(UnavailableError):
                await waiting
        with pytest.raises(UnavailableError):
            await one.driver.tell(Ping())
        one.driver.post(AbortWriteBatch(1))  # nobody is left to tell, and nothing to do


async def test_effects_go_on_their_own_when_nothing_follows_and_at_once_when_they_are_many(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: stores beside the port, as those of the bulk plane are; no request comes after."""
    async with connected() as one:
        store_here(one, 1)
        assert one.effects == []
        await eventually_async(lambda: one.effects, poll_s=0.001)
        monkeypatch.setattr(server, "BATCH_MS", 1_000_000)
        store_here(one, *range(2, 2 + server.BATCH_MAX))
        await eventually_async(lambda: len(one.effects) > server.BATCH_MAX, poll_s=0.001)
    assert [e.key for e in one.effects if isinstance(e, Replicate)] == [
        key(number) for number in range(1, 2 + server.BATCH_MAX)
    ]


async def test_effects_that_are_not_taken_are_let_go_oldest_first_and_counted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: a control process that does not read, and room for three effects."""
    monkeypatch.setattr(server, "EFFECTS_MAX", 3)
    async with connected() as one:
        one.server.pause_writing()
        await store(one, 1, 2, 3, 4, 5)
        assert one.effects == []
        one.server.resume_writing()
        await one.driver.tell(Ping())
        assert one.lost == [2]
        assert one.server.lost == 2
        assert [e.key for e in one.effects if isinstance(e, Replicate)] == [key(3), key(4), key(5)]
