"""Replicas on a real etcd that is killed, partitioned, or responds too late."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import grpc.aio
import pytest
from aetcd import rpc

from kvorum.consensus.etcd.backend import EtcdConsensus
from kvorum.consensus.interface import Applied, Consensus, PeerStatus
from kvorum.core.errors import (
    DeadlineError,
    KvorumError,
    NotLeaderError,
    OutcomeUnknownError,
    UnavailableError,
)
from tests.integration.consensus.groups import NAMES, EtcdGroup
from tests.integration.support.proxy import BlackHole, Cut, Delay, Direction, FaultProxy
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow


@pytest.fixture
async def group(tmp_path: Path) -> AsyncIterator[EtcdGroup]:
    group = EtcdGroup(tmp_path)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(group.close)
        await group.open()
        yield group


@pytest.fixture
async def proxy(group: EtcdGroup) -> AsyncIterator[FaultProxy]:
    """A proxy between n0 and etcd; n0 leads, and keeps its lease for long."""
    proxy = FaultProxy(group.server.port)
    await proxy.start()
    group.endpoints["n0"] = proxy.address
    await group.start("n0", lease_s=20)
    await group.leader()
    await group.start("n1", "n2")
    await eventually_async(lambda: all(each.connected for each in peers(group)))
    yield proxy
    proxy.heal()
    await group.stop(*group.replicas)
    await proxy.stop()


def peers(group: EtcdGroup) -> list[PeerStatus]:
    return [peer for each in group.replicas.values() for peer in each.status().peers.values()]


def counted(group: EtcdGroup, name: str) -> Counter[bytes]:
    return Counter(command for _, command in group.machines[name].applied)


async def caught_up(group: EtcdGroup, *names: str) -> None:
    """Wait until replicas have applied one more command, and so all before it."""
    await group.write("last=1")
    for name in names:
        await eventually_async(lambda name=name: "last" in group.machines[name].values)  # type: ignore[misc]


async def slowed(group: EtcdGroup, proxy: FaultProxy) -> Consensus:
    """Return n0, for which etcd's responses now take longer than the call timeout.

    It learns of its own command from the watch, perhaps before etcd responds to the write. That
    response must have arrived too, because the next proposal waits for it.
    """
    leader = group.replicas["n0"]
    await leader.propose(b"a=1", 5.0)
    await eventually_async(lambda: leader._proposer.is_empty)  # type: ignore[attr-defined]
    proxy.arm(Delay(Direction.TO_CLIENT, 3.0))
    return leader


async def outcomes_over(
    consensus: Consensus, count: int, prefix: str
) -> dict[bytes, Applied | BaseException]:
    commands = [f"{prefix}{number}=v".encode() for number in range(count)]
    found = await asyncio.gather(
        *(consensus.propose(each, 5.0) for each in commands), return_exceptions=True
    )
    return dict(zip(commands, found, strict=True))


async def start_writes(group: EtcdGroup, batches: list[asyncio.Task]) -> bool:
    """Start a batch of writes; return whether over 100 were applied before it ended."""
    leader = await group.leader()
    target = leader.status().applied_index + 100
    batch = asyncio.create_task(outcomes_over(leader, 1_500, f"c{len(batches)}-"))
    batches.append(batch)
    await eventually_async(lambda: batch.done() or leader.status().applied_index > target)
    return leader.status().applied_index > target


async def test_no_acknowledged_write_is_lost_when_etcd_is_killed(
    group: EtcdGroup,
) -> None:
    await group.start()
    batches: list[asyncio.Task] = []
    for cycle in range(3):
        # After a restart of etcd the leader may lose its lease and reject a whole batch.
        while not await start_writes(group, batches):
            pass
        await asyncio.sleep(0.1 * cycle)
        group.server.kill()
        await asyncio.sleep(0.2)
        await group.server.start()
        await batches[-1]
    outcomes = {command: each for batch in batches for command, each in batch.result().items()}
    await caught_up(group, *NAMES)
    kinds = Counter(type(each) for each in outcomes.values())
    assert kinds[Applied] > 100, kinds
    for name in NAMES:
        applied = counted(group, name)
        for command, outcome in outcomes.items():
            assert applied[command] <= 1
            if isinstance(outcome, Applied):
                assert applied[command] == 1, outcome
            elif not isinstance(outcome, OutcomeUnknownError):
                assert isinstance(outcome, KvorumError)
                assert outcome.retryable
                assert applied[command] == 0, outcome
    first, second, third = group.machines.values()
    await eventually_async(lambda: first.applied == second.applied == third.applied)


async def test_lost_response_is_unknown_at_the_deadline_and_applied_once(
    group: EtcdGroup, proxy: FaultProxy
) -> None:
    leader = await slowed(group, proxy)
    with pytest.raises(OutcomeUnknownError):
        await leader.propose(b"lost=1", 0.8)
    await eventually_async(lambda: "lost" in group.machines["n1"].values)
    proxy.heal()
    await caught_up(group, *NAMES)
    assert all(counted(group, name)[b"lost=1"] == 1 for name in NAMES)


async def test_lost_response_is_resolved_within_the_deadline(
    group: EtcdGroup, proxy: FaultProxy
) -> None:
    leader = await slowed(group, proxy)
    proposing = asyncio.create_task(leader.propose(b"lost=1", 20.0))
    await eventually_async(lambda: "lost" in group.machines["n1"].values)
    assert not proposing.done()
    proxy.heal()
    applied = await proposing
    assert applied.result == b"2"
    await caught_up(group, *NAMES)
    assert all(counted(group, name)[b"lost=1"] == 1 for name in NAMES)


@pytest.mark.parametrize("after", [0, 60, 120])
@pytest.mark.parametrize("direction", list(Direction))
async def test_broken_connection_does_not_duplicate_a_command(
    group: EtcdGroup, proxy: FaultProxy, direction: Direction, after: int
) -> None:
    leader = group.replicas["n0"]
    proxy.arm(Cut(direction, b"marked", after))
    proposing = asyncio.create_task(leader.propose(b"marked=1", 20.0))
    await eventually_async(lambda: proxy.trips > 0)
    proxy.heal()
    applied = await proposing
    await caught_up(group, *NAMES)
    for name in NAMES:
        assert counted(group, name)[b"marked=1"] == 1
        assert (applied.index, b"marked=1") in group.machines[name].applied


async def test_partitioned_deposed_leader_writes_nothing_and_returns_not_leader(
    group: EtcdGroup,
) -> None:
    proxy = FaultProxy(group.server.port)
    await proxy.start()
    group.endpoints["n0"] = proxy.address
    await group.start("n0")
    old = await group.leader()
    await group.start("n1", "n2")
    await old.propose(b"a=1", 5.0)
    await eventually_async(lambda: len(group.machines["n1"].values) == 1)
    proxy.arm(BlackHole())
    proposing = asyncio.create_task(old.propose(b"late=1", 25.0))
    with pytest.raises((DeadlineError, NotLeaderError)):
        await old.read_barrier(1.0)
    new = await group.leader(but="n0")
    assert not old.is_leader
    assert old.leader() is None
    with pytest.raises(UnavailableError):
        await old.propose(b"refused=1", 0.5)
    proxy.heal()  # the delayed write reaches etcd with the head unchanged
    with pytest.raises(NotLeaderError):
        await proposing
    await new.propose(b"b=2", 5.0)
    await caught_up(group, *NAMES)
    assert all(set(m.values) == {"a", "b", "last"} for m in group.machines.values())
    await eventually_async(lambda: old.leader() == new.status().node)
    await group.stop(*NAMES)
    await proxy.stop()


async def test_crashed_leader_is_replaced_after_its_lease_expires(
    group: EtcdGroup,
) -> None:
    await group.start()
    await group.write("a=1")
    dead = await group.leader()
    name = dead.status().node
    assert isinstance(dead, EtcdConsensus)
    dead._election._lease = 0  # simulate a kill: the lease is not revoked
    await group.stop(name)
    second = await group.leader(but=name)
    await second.propose(b"b=2", 5.0)
    await group.start(name)
    await eventually_async(lambda: group.machines[name].values == {"a": "1", "b": "2"})


async def test_partitioned_replica_catches_up_after_etcd_compaction(
    group: EtcdGroup, proxy: FaultProxy
) -> None:
    await group.replicas["n0"].transfer("n1", 5.0)
    proxy.arm(BlackHole())
    await group.write(*(f"k{number}=v" for number in range(50)))
    channel = grpc.aio.insecure_channel(group.server.endpoint)
    found = await rpc.KVStub(channel).Txn(rpc.TxnRequest(), timeout=5.0)
    compaction = rpc.CompactionRequest(revision=found.header.revision, physical=True)
    await rpc.KVStub(channel).Compact(compaction, timeout=5.0)
    await channel.close()
    assert "k49" not in group.machines["n0"].values
    proxy.heal()
    await caught_up(group, *NAMES)
    assert group.machines["n0"].applied == group.machines["n1"].applied


async def test_transfer_does_not_wait_for_timed_out_proposals(group: EtcdGroup) -> None:
    await group.start(lease_s=20)
    await eventually_async(lambda: all(each.connected for each in peers(group)))
    await group.write("a=1")
    leader = await group.leader()
    group.server.kill()
    await eventually_async(lambda: not leader._state.synced)  # type: ignore[attr-defined]
    with pytest.raises(DeadlineError):
        await leader.propose(b"never=1", 0.1)
    await group.server.start()
    target = group.other(leader)
    await eventually_async(lambda: leader._state.synced)  # type: ignore[attr-defined]
    await leader.transfer(target, 5.0)
    assert leader.leader() == target


async def test_calls_time_out_and_propose_nothing_while_etcd_is_down(
    group: EtcdGroup,
) -> None:
    await group.start(lease_s=20)
    await eventually_async(lambda: all(each.connected for each in peers(group)))
    await group.write("a=1")
    leader = await group.leader()
    group.server.kill()
    await eventually_async(lambda: not leader._state.synced)  # type: ignore[attr-defined]
    with pytest.raises(DeadlineError):
        await leader.propose(b"never=1", 0.3)
    with pytest.raises(DeadlineError):
        await leader.read_barrier(0.3)
    with pytest.raises(DeadlineError):
        await leader.transfer(group.other(leader), 0.3)
    await group.server.start()
    await caught_up(group, *NAMES)
    assert all("never" not in machine.values for machine in group.machines.values())
