"""A replica on etcd validates every value, and halts with a reason if one is invalid."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from kvorum.consensus.etcd import schema
from kvorum.consensus.etcd.connection import EtcdConnection, delete, get, put
from kvorum.consensus.etcd.schema import Keys
from kvorum.consensus.etcd.settings import EtcdSettings
from kvorum.core.errors import OutcomeUnknownError
from tests.integration.consensus.groups import NAMES, EtcdGroup
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow

KEYS = Keys("kvorum", "g")
SIZES = {"snapshot_entries": 20, "keep_entries": 0}


@pytest.fixture
async def group(tmp_path: Path) -> AsyncIterator[EtcdGroup]:
    group = EtcdGroup(tmp_path)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(group.close)
        await group.open()
        yield group


@pytest.fixture
async def meddler(group: EtcdGroup) -> AsyncIterator[EtcdConnection]:
    """A connection that writes to etcd directly, bypassing the group."""
    connection = EtcdConnection(EtcdSettings("c", "g", "m", ("m",), (group.server.endpoint,)))
    yield connection
    await connection.close()


async def all_have(group: EtcdGroup, count: int) -> None:
    """Wait until all replicas caught up: entries past the head are seen only through a watch."""
    await eventually_async(lambda: all(each._state.synced for each in group.replicas.values()))  # type: ignore[attr-defined]
    await eventually_async(
        lambda: all(len(each.values) == count for each in group.machines.values())
    )


async def all_halt(group: EtcdGroup, why: str) -> None:
    await eventually_async(lambda: all(each.status().halted for each in group.replicas.values()))
    assert all(why in each.status().halted for each in group.replicas.values())


async def test_command_of_a_later_version_halts_a_replica_again_after_restart(
    group: EtcdGroup,
) -> None:
    await group.start()
    await group.write("a=1")
    leader = await group.leader()
    with pytest.raises(OutcomeUnknownError):
        await leader.propose(b"!unknown", 10.0)
    await all_halt(group, "later version")
    await group.stop("n0")
    await group.start("n0")
    await all_halt(group, "later version")
    assert all(machine.values == {"a": "1"} for machine in group.machines.values())


@pytest.mark.parametrize("version", [1, 2])
async def test_a_value_that_is_damaged_or_of_a_later_format_halts(
    group: EtcdGroup, meddler: EtcdConnection, version: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    await group.start()
    await group.write("a=1")
    await all_have(group, 1)
    key = KEYS.entry(2)
    with monkeypatch.context() as patched:
        patched.setattr(schema, "FORMAT_VERSION", version)
        value = schema.pack_entry(key, schema.Entry(1, bytes(16), b"b=2"))
    await meddler.txn((), [put(key, value if version == 2 else value[:-1] + b"3")])
    await all_halt(group, "format 2.1" if version == 2 else "corrupt")
    assert all(set(machine.values) == {"a"} for machine in group.machines.values())


async def test_value_under_the_wrong_key_halts(group: EtcdGroup, meddler: EtcdConnection) -> None:
    await group.start()
    await group.write("a=1")
    await all_have(group, 1)
    ((found,),), _ = await meddler.read(get(KEYS.entry(1)))
    await meddler.txn((), [put(KEYS.entry(2), found.value)])
    await all_halt(group, "corrupt")


async def test_replicas_halt_if_etcd_lost_acknowledged_entries(group: EtcdGroup) -> None:
    await group.start()
    await group.write("a=1", "b=2")
    await all_have(group, 2)
    group.server.kill()
    group.server.forget()
    await group.server.start()
    await all_halt(group, "etcd lost acknowledged entries")


async def test_keys_of_another_cluster_halt(group: EtcdGroup) -> None:
    await group.start("n0")
    await group.write("a=1")
    await group.start("n1", cluster="another")
    await eventually_async(lambda: bool(group.replicas["n1"].status().halted))
    assert (
        "the etcd keys belong to GroupIdentity(cluster='c'" in group.replicas["n1"].status().halted
    )
    assert group.machines["n1"].values == {}
    assert not group.replicas["n0"].status().halted


async def test_older_of_two_processes_with_one_name_halts(group: EtcdGroup) -> None:
    await group.start("n0")
    await group.write("a=1")
    older = group.replicas.pop("n0")
    await group.start("n0")
    await eventually_async(lambda: bool(older.status().halted))
    assert "another process is running as n0" in older.status().halted
    await group.write("b=2")
    assert group.machines["n0"].values == {"a": "1", "b": "2"}
    await older.close()


async def snapshot_made(group: EtcdGroup) -> None:
    await group.start("n0", **SIZES)
    await group.write(*(f"k{number}=v" for number in range(45)))

    def rests() -> bool:
        """Whether no other snapshot is due or being made."""
        status = group.replicas["n0"].status()
        grown = status.applied_index - status.snapshot_index
        return grown < 20 and status.first_index == status.snapshot_index + 1

    await eventually_async(rests)


@pytest.mark.parametrize("harm", ["missing", "damaged", "misplaced", "fewer"])
async def test_corrupt_or_mismatched_snapshot_is_not_restored(
    group: EtcdGroup, meddler: EtcdConnection, harm: str
) -> None:
    await snapshot_made(group)
    ((newest,),), _ = await meddler.read(get(KEYS.newest))
    record = schema.unpack(KEYS.newest, newest.value, schema.LatestSnapshot)
    key, other = (KEYS.chunk(record.name, number) for number in (1, 2))
    ((one,), (two,)), _ = await meddler.read(get(key), get(other))
    match harm:
        case "missing":
            await meddler.txn((), [delete(key)])
        case "damaged":
            await meddler.txn((), [put(key, one.value[:-1] + bytes([one.value[-1] ^ 1]))])
        case "misplaced":
            await meddler.txn((), [put(key, two.value)])
        case _:  # sound chunks, but not those of this snapshot
            chunk = schema.unpack_chunk(other, two.value)
            await meddler.txn((), [put(key, schema.pack_chunk(key, chunk))])
    await group.start("n1", **SIZES)
    await eventually_async(lambda: bool(group.replicas["n1"].status().halted))
    assert "snapshot" in group.replicas["n1"].status().halted
    assert group.machines["n1"].values == {}
    assert not group.replicas["n0"].status().halted


async def test_log_gap_not_covered_by_a_snapshot_halts(
    group: EtcdGroup, meddler: EtcdConnection
) -> None:
    await group.start("n0")
    await group.write("a=1", "b=2", "c=3")
    await meddler.txn((), [delete(KEYS.entry(2))])
    await group.start(*NAMES[1:])
    for name in NAMES[1:]:
        await eventually_async(lambda name=name: bool(group.replicas[name].status().halted))  # type: ignore[misc]
        assert "neither in etcd nor in a snapshot" in group.replicas[name].status().halted
        assert group.machines[name].values in ({}, {"a": "1"})
