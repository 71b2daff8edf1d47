"""The data process: deletes apply immediately and are acknowledged once they are durable."""

from __future__ import annotations

import logging
import subprocess
import sys
from collections.abc import Awaitable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from kvorum.core.errors import DeadlineError
from kvorum.core.keys import slot_of
from kvorum.node.data.process import DataProcess
from kvorum.node.engine.events.base import Effect, NamespaceRecord, Outcome, Policy, ReplicaBlock
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    ApplyTombstone,
    BeginReplica,
    Delete,
    ReplicaGrant,
)
from kvorum.node.ipc.data_settings import DataSettings
from kvorum.node.ipc.messages import SetBehind, SetSynced
from kvorum.node.ipc.server import IpcServer
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from tests.unit.node.fake_node import MIB, OPAQUE, ROOT, SPACE, Time
from tests.unit.node.ipc.connected import connected


def process_of(
    directory: Path,
    state: Path | None = None,
    *,
    has_peers: bool = True,
    is_edge: bool = False,
    is_host: bool = False,
    time: Time | None = None,
    **fields: object,
) -> DataProcess:
    settings = DataSettings(
        name="a", zone="z", shard=0, has_peers=has_peers, incarnation=1, is_edge=is_edge,
        is_host=is_host, map_digest=bytes(32), slots=((16_384, 0),),
        capacity_bytes=4 * MIB, part_bytes_max=MIB, index_bytes_max=0,
        pinned_bytes_max=0, eviction="learned", bulk=False,
        bulk_host="127.0.0.1", bulk_port=0, unix_dir="", staging_bytes_max=MIB, tls_cert="",
        tls_key="", tls_ca="", tenants=(), share_arena_across_tenants=False, poll_s=0.0,
        state_dir=str(state or directory / "state"), cold_dirs=(str(directory),),
        cold_bytes_max=64 * MIB, cold_daily_bytes=0, read_buffer_bytes=0,
        cold_store="", offload="software", scrub_bytes_per_s=0, log_level=logging.WARNING,
    )  # fmt: skip
    return DataProcess(replace(settings, **fields), Arena(4 * MIB), Clock(time or Time()))


async def test_delete_is_acknowledged_after_its_tombstones_are_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    process = process_of(tmp_path)
    tiers = process._tiers
    assert tiers is not None
    await tiers.start()
    process._deletes.open(0)
    process._ipc = cast("IpcServer", SimpleNamespace(push=lambda _: None))
    process._driver.apply(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(1), 1)))
    request = Delete(SPACE, OPAQUE.digest(), (bytes(64),), (0,))
    assert process._deletes.needs_sync  # a new file is not durable yet
    assert await cast("Awaitable[tuple[int, ...]]", process._handlers()[Delete](request)) == (0,)
    assert process._deletes._unsynced == set()
    settled: list[str] = []

    async def settle() -> None:
        settled.append("yes")

    monkeypatch.setattr(type(tiers), "needs_sync", property(lambda _: True))
    monkeypatch.setattr(tiers, "sync", settle)
    answer = cast("Awaitable[tuple[int, ...]]", process._handlers()[Delete](request))
    assert await answer == (0,)
    assert settled == ["yes"]

    async def late() -> None:
        raise DeadlineError("not yet")

    monkeypatch.setattr(tiers, "sync", late)
    with pytest.raises(DeadlineError):
        await cast("Awaitable[tuple[int, ...]]", process._handlers()[Delete](request))
    monkeypatch.undo()
    await tiers.close()
    process._deletes.close()


class FakeIpcServer:
    """A minimal IPC server that applies namespaces and records effects."""

    def __init__(self, process: DataProcess) -> None:
        self._process = process
        self.pushed: list[Effect] = []

    def push(self, effect: Effect) -> None:
        self.pushed.append(effect)

    def apply_namespace(self, event: ApplyNamespace) -> bool:
        return self._process._driver.apply(event)


def block_of(key: bytes, clock: int) -> ReplicaBlock:
    """Return a block as a peer offers it."""
    return ReplicaBlock(
        SPACE,
        OPAQUE.digest(),
        key,
        ROOT,
        index=0,
        slot=slot_of(key),
        group=1,
        clock=clock,
        stored_ms=1,
        overwrite=False,
        frame_sizes=((10,),),
        frame_crc32c=((1,),),
    )


async def test_deleted_block_is_not_resurrected_after_a_restart(tmp_path: Path) -> None:
    """Method: delete locally and by a peer's tombstone, restart, and replicate both blocks."""
    record = NamespaceRecord(SPACE, OPAQUE, Policy(2), 1)
    keys = [bytes([number]) * 64 for number in (2, 3, 4)]
    process = process_of(tmp_path)
    await process._start()
    process._ipc = cast("IpcServer", FakeIpcServer(process))
    apply = process._handlers()[ApplyNamespace]
    apply(ApplyNamespace(record))
    request = Delete(SPACE, OPAQUE.digest(), (keys[0],), (slot_of(keys[0]),))
    await cast("Awaitable[object]", process._handlers()[Delete](request))
    clock = process._driver.clock.now_ms() << 16
    process._driver.apply(ApplyTombstone(SPACE, (keys[1],), slot_of(keys[1]), clock))
    await process._tiers.close()
    process = process_of(tmp_path / "another", state=tmp_path / "state")  # killed, not closed
    await process._start()
    process._ipc = cast("IpcServer", FakeIpcServer(process))
    apply = process._handlers()[ApplyNamespace]
    apply(ApplyNamespace(record))
    answers = [process._driver.apply(BeginReplica(block_of(key, clock - 9))) for key in keys]
    assert answers[:2] == [Outcome.ALREADY_STORED] * 2
    assert isinstance(answers[2], ReplicaGrant)
    await process._close()


async def test_strong_tier_namespace_is_applied_without_restoring_tombstones(
    tmp_path: Path,
) -> None:
    process = process_of(tmp_path)
    await process._start()
    process._ipc = cast("IpcServer", FakeIpcServer(process))
    record = NamespaceRecord(SPACE, OPAQUE, Policy(3, tier=2), 1)
    apply = process._handlers()[ApplyNamespace]
    assert apply(ApplyNamespace(record))
    await process._close()


async def test_set_synced_marks_the_role_as_informed(tmp_path: Path) -> None:
    process = process_of(tmp_path)
    handlers = process._handlers()
    assert not process._role.informed
    async with connected({SetSynced: handlers[SetSynced]}) as port:
        await port.driver.apply(SetSynced())
    assert process._role.informed


async def test_set_behind_updates_the_roles_staleness(tmp_path: Path) -> None:
    process = process_of(tmp_path)
    handlers = process._handlers()
    async with connected({SetBehind: handlers[SetBehind]}) as port:
        await port.driver.apply(SetBehind(1_000))
        assert process._role.staleness_ms(1_700) == 700
        await port.driver.apply(SetBehind(0))
        assert process._role.staleness_ms(1_700) == 0


@pytest.mark.parametrize("has_peers", [True, False])
def test_delete_is_replicated_only_if_the_node_has_peers(tmp_path: Path, has_peers: bool) -> None:
    process = process_of(tmp_path, has_peers=has_peers)
    port = FakeIpcServer(process)
    process._ipc = cast("IpcServer", port)
    process._driver.apply(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(1), 1)))
    process._driver.apply(Delete(SPACE, OPAQUE.digest(), (bytes(64),), (0,)))
    assert len(port.pushed) == has_peers


@pytest.mark.slow
@pytest.mark.smoke
def test_the_data_process_loads_neither_grpc_nor_protobuf():
    code = "import sys, kvorum.node.data.process\n"
    code += "sys.exit('grpc' in sys.modules or 'google.protobuf' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
