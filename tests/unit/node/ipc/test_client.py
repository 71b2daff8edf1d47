"""Both ends of the IPC channel: order, errors, namespaces, effects, and release of grants."""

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
from kvorum.node.engine.events.base import (
    Condition,
    Event,
    NamespaceId,
    NamespaceRecord,
    Policy,
    ReplicaBlock,
    Replicate,
    WriteItem,
)
from kvorum.node.engine.events.blocks import (
    AbortWriteBatch,
    ApplyNamespace,
    BeginReadBatch,
    BeginReplicas,
    BeginWriteBatch,
    CommitWriteBatch,
    EndRead,
    Snapshot,
)
from kvorum.node.ipc import client, server
from kvorum.node.ipc.host_messages import WaitHeldChange
from kvorum.node.ipc.messages import FlushCold, Ping, PromoteCold, SyncDeletes, TakeSnapshots
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import OPAQUE, ROOT, SPACE
from tests.unit.node.ipc.connected import Connected, connected


def key(number: int) -> bytes:
    return bytes([100 + number]) * 64


def begin(*numbers: int) -> BeginWriteBatch:
    """Return the event that begins writing blocks of one page."""
    items = [WriteItem(key(n), ROOT, 0, slot_of(key(n)), 0, 1, (4_096,), (1,)) for n in numbers]
    return BeginWriteBatch(SPACE, OPAQUE.digest(), "w", Condition.IF_ABSENT, items)


async def store(one: Connected, *numbers: int) -> None:
    batch = await one.driver.apply(begin(*numbers))
    await one.driver.apply(CommitWriteBatch(batch.grant_id, tuple(range(len(numbers)))))


def store_directly(one: Connected, *numbers: int) -> None:
    """Store without IPC, as the data process does for its own clients."""
    apply = one.made.driver.apply
    batch = apply(begin(*numbers))
    apply(CommitWriteBatch(batch.grant_id, tuple(range(len(numbers)))))


async def open_grants(one: Connected) -> int:
    """Return the number of open grants after all earlier requests have been answered."""
    await one.driver.apply(Ping())  # grants of abandoned requests are released after this
    status = await one.driver.status()
    return status.open_reads + status.open_writes


async def test_effects_of_a_store_arrive_before_its_reply() -> None:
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


async def test_namespace_change_is_visible_on_both_sides_after_its_reply() -> None:
    async with connected() as one:
        await one.driver.apply(Ping())
        assert one.driver.records() == one.made.driver.engine.namespaces()
        name = NamespaceId("default", "new")
        made = NamespaceRecord(name, OPAQUE, Policy(1), revision=1)
        gone = NamespaceRecord(name, OPAQUE, Policy(1), revision=2, deleted=True)
        for record in (made, gone):
            assert await one.driver.apply(ApplyNamespace(record))
            assert one.driver.record(name) == record
        assert not await one.driver.apply(ApplyNamespace(gone))
        with pytest.raises(NamespaceNotFoundError):
            one.driver.namespace(name)
        assert one.driver.namespace(SPACE).fingerprint == OPAQUE


async def test_only_the_latest_deleted_namespaces_are_remembered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(client, "_DELETED_MAX", 3)
    async with connected() as one:
        for is_deleted, names in ((False, "abcde"), (True, "edcba")):
            for name in names:
                identity = NamespaceId("default", name)
                record = NamespaceRecord(identity, OPAQUE, Policy(1), 1 + is_deleted, is_deleted)
                await one.driver.apply(ApplyNamespace(record))
        assert {record.id.name for record in one.driver.records()} == {SPACE.name, *"abc"}


async def test_error_is_returned_to_its_caller_and_later_requests_continue() -> None:
    async with connected() as one:
        gone = BeginReadBatch(NamespaceId("default", "none"), OPAQUE.digest(), [])
        with pytest.raises(NamespaceNotFoundError):
            await one.driver.apply(gone)
        kinds = await one.driver.apply_all([gone, Ping(), EndRead(77)])
        assert [type(kind) for kind in kinds] == [NamespaceNotFoundError, type(None), InternalError]


async def test_handler_exception_becomes_internal_error_and_the_channel_survives(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def defect(_: object) -> None:
        raise ZeroDivisionError

    async with connected({PromoteCold: defect}) as one:
        with pytest.raises(InternalError):
            await one.driver.apply(PromoteCold(SPACE, ()))
        await one.driver.apply(Ping())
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
        BeginReplicas([block(4), block(5)]),
        TakeSnapshots(SPACE, [key(1)]),
    ],
    ids=lambda event: type(event).__name__,
)
async def test_grant_of_a_cancelled_request_is_released(granting: Event[Any]) -> None:
    """Goal: a caller cancelled before its reply, or just as it arrives, leaks no grant.

    Method: cancel after more and more loop iterations, until the reply arrives in time.
    """
    async with connected() as one:
        await store(one, 1)
        for rounds in range(20):
            pending = asyncio.ensure_future(one.driver.apply(granting))
            for _ in range(rounds):
                await asyncio.sleep(0)
            if pending.done():
                break
            pending.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await pending
            assert await open_grants(one) == 0
        else:
            pytest.fail("no reply came")
        assert await open_grants(one) > 0, "a delivered grant belongs to the caller"


async def test_cancelled_batch_of_requests_releases_all_grants() -> None:
    async with connected() as one:
        pending = asyncio.ensure_future(one.driver.apply_all([begin(1), begin(2), begin(3)]))
        await asyncio.sleep(0)
        pending.cancel()
        with pytest.raises(asyncio.CancelledError):
            await pending
        assert await open_grants(one) == 0


async def test_batch_of_requests_is_sent_entirely_or_not_at_all(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: a caller that gets `OverloadedError` knows that the engine received nothing."""
    async with connected() as one:
        batches = [await one.driver.apply(begin(number)) for number in range(3)]
        commits = [CommitWriteBatch(batch.grant_id, (0,)) for batch in batches]
        with monkeypatch.context() as patched:
            patched.setattr(client, "CALLS_MAX", 2)
            with pytest.raises(OverloadedError):
                await one.driver.apply_all(commits)
        assert (await one.driver.status()).blocks == 0
        await one.driver.apply_all(commits)
        assert (await one.driver.status()).blocks == 3


async def test_request_times_out_and_its_late_grant_is_released(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: a data process that does not read, and short ticks."""
    monkeypatch.setattr(client, "TICK_S", 0.01)
    monkeypatch.setattr(client, "SILENT_TICKS", 1_000_000)
    async with connected() as one:
        watching = asyncio.ensure_future(one.driver.watch())
        transport: Any = one.server._transport
        transport.pause_reading()
        with pytest.raises(UnavailableError):
            await one.driver.apply(begin(1))
        transport.resume_reading()
        assert await open_grants(one) == 0
        watching.cancel()


async def test_watch_fails_when_the_data_process_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "TICK_S", 0.01)
    async with connected() as one:
        transport: Any = one.server._transport
        transport.pause_reading()
        with pytest.raises(UnavailableError) as caught:
            await one.driver.watch()
        assert "silent" in str(caught.value)
        assert one.driver.stalled_ms
        transport.resume_reading()


async def test_closed_channel_fails_all_pending_and_later_requests() -> None:
    async with connected() as one:
        never = asyncio.get_running_loop().create_future()
        one.server._handlers[PromoteCold] = lambda _: never
        pending = asyncio.ensure_future(one.driver.apply(PromoteCold(SPACE, ())))
        watching = asyncio.ensure_future(one.driver.watch())
        await one.driver.apply(Ping())
        transport: Any = one.server._transport
        transport.abort()
        for waiting in (pending, watching):
            with pytest.raises(UnavailableError):
                await waiting
        with pytest.raises(UnavailableError):
            await one.driver.apply(Ping())
        one.driver.post(AbortWriteBatch(1))  # a no-op on a closed channel


async def test_effects_are_flushed_after_a_delay_or_when_the_batch_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: stores that bypass IPC, like those of the bulk plane, with no request after them."""
    async with connected() as one:
        store_directly(one, 1)
        assert one.effects == []
        await eventually_async(lambda: one.effects, poll_s=0.001)
        monkeypatch.setattr(server, "BATCH_MS", 1_000_000)
        store_directly(one, *range(2, 2 + server.BATCH_MAX))
        await eventually_async(lambda: len(one.effects) > server.BATCH_MAX, poll_s=0.001)
    assert [e.key for e in one.effects if isinstance(e, Replicate)] == [
        key(number) for number in range(1, 2 + server.BATCH_MAX)
    ]


async def test_effect_overflow_drops_and_counts_the_oldest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: a control process that does not read, and room for three effects."""
    monkeypatch.setattr(server, "EFFECTS_MAX", 3)
    async with connected() as one:
        one.server.pause_writing()
        await store(one, 1, 2, 3, 4, 5)
        assert one.effects == []
        one.server.resume_writing()
        await one.driver.apply(Ping())
        assert one.lost == [2]
        assert one.server.lost == 2
        assert [e.key for e in one.effects if isinstance(e, Replicate)] == [key(3), key(4), key(5)]


@pytest.mark.parametrize("event", [WaitHeldChange(), FlushCold(60.0), PromoteCold(SPACE, ())])
async def test_a_long_request_outlasts_the_timeout_of_other_requests(
    monkeypatch: pytest.MonkeyPatch, event: Any
) -> None:
    monkeypatch.setattr(client, "TICK_S", 0.01)
    monkeypatch.setattr(client, "SILENT_TICKS", 1_000_000)
    changed = asyncio.get_running_loop().create_future()
    async with connected({type(event): lambda _: changed, SyncDeletes: lambda _: changed}) as one:
        watching = asyncio.ensure_future(one.driver.watch())
        waiting = asyncio.ensure_future(one.driver.apply(event))
        await asyncio.sleep(0)
        with pytest.raises(UnavailableError):
            await one.driver.apply(SyncDeletes())
        assert not waiting.done()
        waiting.cancel()
        watching.cancel()
