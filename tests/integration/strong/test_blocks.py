"""Blocks of the strong tier over three zones: writes, reads, refusals and garbage collection."""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from kvorum.consensus.machines.command import Kind, Result
from kvorum.consensus.machines.encoding import Writer
from kvorum.core.checksum import crc32c
from kvorum.core.errors import (
    ChecksumError,
    InvalidArgumentError,
    OutcomeUnknownError,
    UnavailableError,
)
from kvorum.node.member.strong.garbage_collection import PayloadCollector
from kvorum.node.member.strong.manifest_ops import look_up
from kvorum.node.member.strong.put import STAGE_MS, Stored
from kvorum.node.member.strong.store.segments import PayloadDiskError
from kvorum.v1 import cache_pb2, common_pb2
from tests.integration.strong.zones import KEY, NAMESPACE, Zone, Zones, get, item, put
from tests.integration.support.settling import eventually_async

DATA = random.Random(1).randbytes(3 << 20)


async def stored(zone: Zone, data: bytes = DATA, *, overwrite: bool = False) -> Stored:
    (result,) = await put(zone, (item(data), data), overwrite=overwrite)
    assert isinstance(result, Stored)
    return result


def run(scenario: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(scenario, 120.0))


def test_a_block_is_durable_in_two_zones_and_readable_in_all(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            result = await stored(zones[0])
            assert result.outcome == cache_pb2.PUT_OUTCOME_STORED
            assert result.zones.bit_count() >= 2
            assert sum(len(zone.store) for zone in zones.zones) >= 2
            for zone in zones.zones:
                data, header = await get(zone)
                assert (data, header.version, header.group) == (
                    DATA, result.version, result.version,
                )  # fmt: skip

    run(scenario())


def test_second_store_is_already_stored_and_an_overwrite_replaces(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            first = await stored(zones[0])
            again = await stored(zones[1], b"other")
            assert again.outcome == cache_pb2.PUT_OUTCOME_ALREADY_STORED
            assert again.version == first.version
            third = await stored(zones[2], b"third", overwrite=True)
            assert third.version > first.version
            assert (await get(zones[0]))[0] == b"third"
            (refused,) = await put(zones[0], (item(b"fourth"), b"fourth"), if_version=first.version)
            assert isinstance(refused, InvalidArgumentError)
            (fifth,) = await put(zones[0], (item(b"fifth"), b"fifth"), if_version=third.version)
            assert isinstance(fifth, Stored)
            data, header = await get(zones[1], group=first.version)
            assert (data, header.miss) == (b"", common_pb2.MISS_REASON_INVALIDATED)

    run(scenario())


def test_writes_succeed_with_one_zone_down_and_fail_with_two(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            await zones[2].server.stop(None)
            result = await stored(zones[0])
            assert result.zones == 0b011
            assert zones.log.machines[0].manifests.under_replicated == 1
            await zones[1].server.stop(None)
            (refused,) = await put(zones[0], (item(b"x", bytes(64)), b"x"), deadline_s=1.0)
            assert isinstance(refused, UnavailableError)
            assert refused.retryable
            assert zones.log.machines[0].block(7, bytes(64)) is None

    run(scenario())


def test_wrong_bytes_are_refused_and_stored_nowhere(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            good = item(b"good", bytes(64))
            results = await put(zones[0], (item(DATA), DATA[:-1] + b"!"), (good, b"good"))
            assert isinstance(results[0], ChecksumError)
            assert isinstance(results[1], Stored)
            assert zones.log.machines[0].block(7, KEY) is None

    run(scenario())


def test_the_outcome_of_a_lost_commit_is_unknown(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            zones.log.lost = 1
            (result,) = await put(zones[0], (item(DATA), DATA))
            assert isinstance(result, OutcomeUnknownError)
            assert (await get(zones[1]))[0] == DATA  # it did take effect

    run(scenario())


def test_minority_refuses_linearizable_calls_and_reports_replica_staleness(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            await stored(zones[0])
            zones.log.cut.add(1)
            with pytest.raises(UnavailableError):
                await zones[1].tier.prepare_read(common_pb2.READ_CONSISTENCY_LINEARIZABLE, 1.0)
            (refused,) = await put(zones[1], (item(b"x", bytes(64)), b"x"))
            assert isinstance(refused, UnavailableError)
            age = await zones[1].tier.prepare_read(common_pb2.READ_CONSISTENCY_REPLICA, 1.0)
            assert age is not None
            states = look_up(zones[1].context, NAMESPACE, [KEY], [0], 0, 128)
            assert states[0].version

    run(scenario())


def test_parts_become_visible_together(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            (first,) = await put(zones[0], (item(b"left", part=0, parts=2), b"left"))
            assert isinstance(first, Stored)
            assert first.outcome == cache_pb2.PUT_OUTCOME_STAGED
            assert zones.log.machines[0].block(7, KEY) is None
            (second,) = await put(zones[0], (item(b"right", part=1, parts=2), b"right"))
            assert isinstance(second, Stored)
            assert second.outcome == cache_pb2.PUT_OUTCOME_STORED
            assert (await get(zones[1], part=0))[0] == b"left"
            assert (await get(zones[2], part=1))[0] == b"right"

    run(scenario())


def test_corrupt_copy_is_never_served_and_is_repaired(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            await stored(zones[0])
            tasks = [asyncio.create_task(zone.tier.run()) for zone in zones.zones]
            await eventually_async(lambda: zones.log.machines[0].manifests.under_replicated == 0)
            place = zones[0].store.find(next(zones[0].store.index.ids()))
            assert place is not None
            with next((tmp_path / "z0").glob("*.seg")).open("r+b") as file:
                file.seek(place.extent.offset + len(DATA) // 2)
                file.write(b"wrong")
            assert (await get(zones[0]))[0] == DATA
            assert zones[0].store.corrupt == 1
            await eventually_async(lambda: len(zones[0].store) == 1)
            payload_id = next(zones[0].store.index.ids())
            assert bytes((await zones[0].store.load(payload_id))[1]) == DATA
            for task in tasks:
                task.cancel()

    run(scenario())


def test_zone_that_missed_a_block_fetches_and_confirms_it(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            peers = zones[0].context.peers
            object.__setattr__(zones[0].context, "peers", peers[:1])
            result = await stored(zones[0])
            assert result.zones == 0b011
            assert len(zones[2].store) == 0
            tasks = [asyncio.create_task(zone.tier.run()) for zone in zones.zones]
            await eventually_async(lambda: zones.log.machines[0].manifests.under_replicated == 0)
            assert len(zones[2].store) == 1
            for task in tasks:
                task.cancel()

    run(scenario())


def test_consecutive_stagings_reuse_one_call(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            peers = zones[0].context.peers

            async def calls() -> list[Any]:
                await eventually_async(lambda: all(peer._idle for peer in peers))
                return [call for peer in peers for call, _ in peer._idle]

            await stored(zones[0])
            first = await calls()
            await stored(zones[0], overwrite=True)
            assert await calls() == first
            zones[1].service.end()  # shut down without waiting for another staging
            await eventually_async(first[0].done)
            assert (await stored(zones[0], overwrite=True)).zones.bit_count() >= 2

    run(scenario())


async def _collected(zones: Zones) -> int:
    return sum([await PayloadCollector(zone.context, 0.0).cycle() for zone in zones.zones])


def test_uncommitted_payload_is_collected_only_after_its_deadline(tmp_path: Path) -> None:
    """A late commit of a payload that was collected is refused; one in time finds it there."""

    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            zones.log.cut.add(0)
            await put(zones[0], (item(DATA), DATA))  # staged, and its commit was never proposed
            zones.log.heal(0)
            assert sum(len(zone.store) for zone in zones.zones) >= 2  # the third may come later
            assert await _collected(zones) == 0
            zones.log.pass_time(STAGE_MS)
            assert await _collected(zones) == 0  # a commit may still come at this very moment
            zones.log.pass_time(1)
            collected = await _collected(zones)
            async with asyncio.timeout(20):
                while any(zone.store.used_bytes for zone in zones.zones):
                    await asyncio.sleep(0.01)
                    collected += await _collected(zones)
            assert collected >= 2

    run(scenario())


async def test_a_shard_without_garbage_is_scanned_again_only_after_a_change(tmp_path: Path) -> None:
    async with Zones(tmp_path) as zones:
        await stored(zones[0])
        collector, cycles = PayloadCollector(zones[0].context, 0.0, 0.0), 0
        cycle = collector.cycle

        async def counted() -> int:
            nonlocal cycles
            cycles += 1
            return await cycle()

        collector.cycle = counted  # type: ignore[method-assign]
        await eventually_async(lambda: len(zones[0].store))
        running = asyncio.ensure_future(collector.run())
        for _ in range(100):
            await asyncio.sleep(0)
        assert cycles == 1
        await stored(zones[0], overwrite=True)
        await eventually_async(lambda: cycles > 3)  # the old payload waits for its deadline
        zones.log.pass_time(STAGE_MS + 1)
        await eventually_async(lambda: collector.collected == 1)
        running.cancel()
        await asyncio.wait((running,))


def test_a_commit_that_comes_after_the_collection_is_late(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            group = zones[0].context.group
            submit = group.submit

            async def late(kind: Kind, body: bytes, deadline_s: float, **kwargs: Any) -> Result:
                zones.log.pass_time(STAGE_MS + 1)
                assert await _collected(zones) >= 2
                return await submit(kind, body, deadline_s, **kwargs)

            group.submit = late  # type: ignore[method-assign]
            (result,) = await put(zones[0], (item(DATA), DATA))
            assert isinstance(result, Exception)
            assert not isinstance(result, OutcomeUnknownError)
            assert zones.log.machines[0].block(7, KEY) is None

    run(scenario())


@pytest.mark.parametrize("how", ["delete", "invalidate", "overwrite", "expire"])
def test_unreferenced_payloads_release_their_space(tmp_path: Path, how: str) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            await stored(zones[0])
            if how == "delete":
                ref = common_pb2.BlockRef(key=KEY, slot=5)
                assert await zones[1].tier.delete(NAMESPACE, [ref, ref], 5.0) == [1, 0]
            elif how == "invalidate":
                body = Writer().u32(7).u32(2).u64(0).finish()
                zones.log.run(Kind.SET_NAMESPACE, body)
            elif how == "overwrite":
                await stored(zones[0], b"small", overwrite=True)
            else:
                policy = NAMESPACE.policy._replace(ttl_ms=1_000)
                zones.entry = NAMESPACE._replace(policy=policy)
                zones.log.pass_time(1_001)
                await zones[0].tier._expiry.cycle()
            if how != "overwrite":
                _, header = await get(zones[2])
                assert header.miss == common_pb2.MISS_REASON_INVALIDATED
            zones.log.pass_time(STAGE_MS + 1)
            async with asyncio.timeout(20):  # the last zone may have taken it only now
                while sum(zone.store.used_bytes for zone in zones.zones) >= len(DATA):
                    await _collected(zones)
                    await asyncio.sleep(0.01)

    run(scenario())


def test_a_payload_that_the_manifest_does_not_name_is_never_served(tmp_path: Path) -> None:
    """The payload has valid checksums and the right id, but differs from the manifest."""

    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            await stored(zones[0])
            store = zones[0].store
            await eventually_async(lambda: len(store) == 1)  # the other zones may have been first
            payload_id = next(store.index.ids())
            head = await store.read_header(payload_id)
            other = b"other"
            incoming = store.begin(
                replace(head, frame_sizes=(len(other),), frame_crc32c=(crc32c(other),))
            )
            await store.write(incoming, memoryview(other))
            await store.finish(incoming, hashlib.sha256(other).digest())
            assert (await get(zones[0]))[0] == DATA

    run(scenario())


def test_local_disk_failure_during_a_store_leaves_it_to_the_other_zones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Goal: bytes that are not written locally are still verified, or they would count as wrong."""

    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            store, write = zones[0].store, zones[0].store.write

            async def write_once(*arguments: Any, **options: Any) -> None:
                await write(*arguments, **options)
                store.failure = PayloadDiskError("cannot make payloads durable: EIO")

            monkeypatch.setattr(store, "write", write_once)
            assert (await stored(zones[0])).zones == 0b110
            assert (await get(zones[1]))[0] == DATA

    run(scenario())


def test_a_copy_on_another_node_at_a_peers_address_does_not_count(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path) as zones:
            for peer in zones.zones[1:]:
                peer.service._node.lifecycle.answerer = partial(common_pb2.Answerer, node="other")
            (result,) = await put(zones[0], (item(DATA), DATA))
            assert "other responded at the address" in str(result)

    run(scenario())
