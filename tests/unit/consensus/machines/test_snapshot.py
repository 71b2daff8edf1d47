"""Goal: equal logs yield equal states, regardless of snapshots and restores.

Method: hypothesis generates valid and malformed logs for both machines. Replicas apply them while
snapshots are started, read, dropped and restored at any point, and their digests are compared.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.consensus.errors import CorruptSnapshotError, UnknownCommandError
from kvorum.consensus.machines.base import Machine
from kvorum.consensus.machines.command import Kind, Outcome, Proposal, Result
from kvorum.consensus.machines.control import commands
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.namespaces import NamespacePolicy
from kvorum.consensus.machines.control.nodes import NodeState
from kvorum.consensus.machines.encoding import Writer
from kvorum.consensus.machines.sessions import SESSION_MS
from kvorum.consensus.machines.shard.commands import (
    Condition,
    ConfirmItem,
    DeleteItem,
    NamedDelete,
    NamedPut,
    Ownership,
    encode_commit,
    encode_confirm,
    encode_delete,
    slot_bits,
)
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.consensus.machines.shard.manifests import PARTS
from kvorum.consensus.machines.shard.named_values import NAMED_PARTS
from kvorum.core.errors import InternalError
from kvorum.core.limits import PROTOCOL_LEVEL
from kvorum.placement.plan import Move
from kvorum.placement.topology import Member
from tests.unit.consensus.machines.controlling import CANONICAL, MEMBERS, SLOTS
from tests.unit.consensus.machines.manual_commands import (
    NO_GUARD,
    move_slots,
    remove_node,
)
from tests.unit.consensus.machines.proposing import (
    ALL_SLOTS,
    NAMESPACE,
    Log,
    block,
    key_of,
    replayed,
    restored,
)

Commands = list[tuple[int, bytes]]


def shard_log(rng: random.Random, count: int) -> Iterator[bytes]:
    yield Proposal().command(Kind.OWN, Ownership(1, 1, 3, ALL_SLOTS).encode())
    now_ms = 0
    for turn in range(count):
        now_ms += SESSION_MS if rng.random() < 0.01 else rng.randrange(50)
        epoch, floor = rng.choice([0, 1, 1, 1, 2]), rng.choice([0, 0, 0, 1, 2])
        number, version, name = rng.randrange(20), rng.randrange(40), rng.choice("abc")
        condition = rng.choice(list(Condition))
        exists = rng.choice([Condition.OVERWRITE, Condition.IF_VERSION])
        item = block(
            number, condition=condition, if_version=version, zones=rng.randrange(8),
            generation=rng.randrange(1, 4), write=rng.randrange(9),
        )  # fmt: skip
        key, generation = key_of(number), rng.randrange(1, 4)
        put = NamedPut(
            epoch, NAMESPACE, generation, 5, name, b"v", condition, version,
            rng.choice([0, 60]),
        )  # fmt: skip
        owned = Ownership(turn + 2, 1, 3, slot_bits({5, number}))
        kind, body = rng.choice(
            [
                (Kind.OWN, owned.encode()),
                (Kind.COMMIT, encode_commit(epoch, [item, item._replace(slot=6)])),
                (Kind.DELETE, encode_delete(1, [DeleteItem(NAMESPACE, key, 5, exists, version)])),
                (Kind.CONFIRM, encode_confirm([ConfirmItem(NAMESPACE, key, version, 4, 1)])),
                (Kind.PUT_NAMED, put.encode()),
                (Kind.DELETE_NAMED, NamedDelete(1, NAMESPACE, 5, name, exists, version).encode()),
                (Kind.SET_NAMESPACE, Writer().u32(NAMESPACE).u32(floor).u64(900).finish()),
                (Kind.SWEEP, Writer().u8(number % 2).u16(number).finish()),
                (Kind.TICK, b""),
            ]
        )
        yield proposal(rng, turn // 8, now_ms, kind, body)


def control_log(rng: random.Random, count: int) -> Iterator[bytes]:
    bootstrap = commands.Bootstrap("kvorum", 1, SLOTS, MEMBERS)
    yield Proposal().command(Kind.BOOTSTRAP, bootstrap.encode())
    now_ms = 0
    for turn in range(count):
        now_ms += rng.choice([0, 1, 50])
        name, epoch, number = rng.choice("ab"), rng.randrange(9), rng.randrange(6)
        policy = NamespacePolicy(1 + number % 3, tier=1 + number % 2)
        member = rng.choice([*MEMBERS, Member("new", "a", number, "127.0.0.1:1")])
        state = rng.choice(list(NodeState))
        guard = commands.LeaseGuard("lease", rng.randrange(30)) if number == 3 else NO_GUARD
        kind, body = rng.choice(
            [
                (Kind.CREATE_NAMESPACE, commands.create_namespace("t", name, CANONICAL, policy)),
                (Kind.CHANGE_NAMESPACE, commands.change_namespace("t", name, policy, number)),
                (Kind.DELETE_NAMESPACE, commands.delete_namespace("t", name)),
                (Kind.BUMP_GENERATION, commands.bump_generation("t", name, number)),
                (Kind.SET_POLICY, commands.set_policy(name, b"x" * number)),
                (Kind.SET_QUOTA, commands.set_quota(name, number)),
                (Kind.MOVE_SLOTS, move_slots(epoch, [Move(number, 0, 1)], guard)),
                (Kind.JOIN_NODE, commands.join_node(member, number)),
                (Kind.MARK_NODE, commands.mark_node(member.name, number, state)),
                (Kind.REMOVE_NODE, remove_node(member.name, number, guard)),
                (Kind.SET_LEADER, commands.set_leader(number, "k-a-0", epoch)),
                (Kind.ACQUIRE_LEASE, commands.acquire_lease("lease", name, 40)),
                (Kind.RENEW_LEASE, commands.renew_lease("lease", rng.randrange(30), 40)),
                (Kind.RELEASE_LEASE, commands.release_lease("lease", rng.randrange(30))),
            ]
        )
        yield proposal(rng, turn // 8, now_ms, kind, body)


def proposal(rng: random.Random, lowest: int, now_ms: int, kind: Kind, body: bytes) -> bytes:
    client = rng.choice([bytes(16), b"a" * 16, b"b" * 16])
    if client != bytes(16) and rng.random() < 0.2:
        kind, body = Kind.OPEN_SESSION, b""
    sequence = max(lowest - 1, 0) + rng.randrange(9)
    command = Proposal(
        client=client, sequence=sequence, lowest=lowest, stamp_ms=now_ms,
        deadline_ms=now_ms + rng.choice([0, 100]),
    ).command(kind, body)  # fmt: skip
    if rng.random() < 0.05:
        broken = bytearray(command)
        broken[rng.choice([2, 30, 53, len(broken) - 1])] ^= 1 << rng.randrange(8)
        return bytes(broken)
    return command


LOGS: dict[type[Machine], Callable[[random.Random, int], Iterator[bytes]]] = {
    ShardMachine: shard_log,
    ControlMachine: control_log,
}
MACHINES = st.sampled_from(list(LOGS))


def generate_log(machine: type[Machine], seed: int, count: int) -> Commands:
    rng = random.Random(seed)
    index, log = 0, []
    for command in LOGS[machine](rng, count):
        index += rng.choice([1, 1, 1, 5])
        log.append((index, command))
    return log


def state(machine: Machine) -> list[bytes]:
    return list(machine.snapshot())


@pytest.mark.slow
@settings(max_examples=80, deadline=None)
@given(MACHINES, st.integers(0, 2**32), st.integers(1, 150), st.data())
def test_replicas_agree_regardless_of_snapshots_and_restores(
    kind: type[Machine], seed: int, count: int, data: st.DataObject
) -> None:
    log = generate_log(kind, seed, count)
    plain = kind()
    results = replayed(plain, log)
    disturbed = kind()
    reading: Iterator[bytes] | None = None
    begun: list[bytes] = []
    read: list[bytes] = []
    rng = random.Random(data.draw(st.integers(0, 2**32)))
    for (index, command), result in zip(log, results, strict=True):
        what = rng.random()
        if what < 0.1:
            begun, read = state(disturbed), []
            reading = disturbed.snapshot()
        elif what < 0.15:
            disturbed, reading = restored(disturbed), None
        elif what < 0.2:
            reading = None
        elif reading is not None:
            for _ in range(rng.randrange(3)):
                read += [chunk for chunk in [next(reading, None)] if chunk is not None]
        assert disturbed.apply(index, command) == result
    if reading is not None:
        assert [*read, *reading] == begun  # as it was when it began
    assert disturbed.digest() == plain.digest()


@pytest.mark.slow
@pytest.mark.parametrize("kind", [ControlMachine, ShardMachine])
def test_most_generated_logs_change_the_state(kind: type[Machine]) -> None:
    """Guards the test above against generated logs that have no effect."""
    telling = 0
    for seed in range(20):
        machine = kind()
        outcomes = {
            Result.decode(one).outcome for one in replayed(machine, generate_log(kind, seed, 150))
        }
        telling += machine.revision > 5 and len(outcomes) > 3 and Outcome.OK in outcomes
    assert telling >= 17


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(MACHINES, st.integers(0, 2**32), st.data())
def test_a_damaged_snapshot_is_refused_and_nothing_of_it_installed(
    kind: type[Machine], seed: int, data: st.DataObject
) -> None:
    source = kind()
    replayed(source, generate_log(kind, seed, 60))
    chunks = state(source)
    how = data.draw(st.sampled_from(["flip", "drop", "swap", "cut", "twice", "short"]))
    at = data.draw(st.integers(0, len(chunks) - 1))
    if how == "flip":
        bit = data.draw(st.integers(0, 8 * len(chunks[at]) - 1))
        damaged = bytearray(chunks[at])
        damaged[bit >> 3] ^= 1 << (bit & 7)
        chunks[at] = bytes(damaged)
    elif how == "drop":
        del chunks[at]
    elif how == "swap":
        chunks[at], chunks[at - 1] = chunks[at - 1], chunks[at]
    elif how == "cut":
        chunks[at] = chunks[at][:-1]
    elif how == "twice":
        chunks.insert(at, chunks[at])
    else:
        del chunks[at:]
    target = kind()
    replayed(target, generate_log(kind, seed + 1, 30))
    before = target.digest()
    with pytest.raises((CorruptSnapshotError, UnknownCommandError)):
        _restore(target, chunks)
    assert target.digest() == before


def _restore(target: Machine, chunks: list[bytes]) -> None:
    restoration = target.restore()
    for chunk in chunks:
        restoration.feed(chunk)
    restoration.finish()


def test_a_snapshot_of_another_machine_is_refused() -> None:
    with pytest.raises(CorruptSnapshotError, match="not of the shard machine"):
        _restore(ShardMachine(), state(ControlMachine()))


def test_a_snapshot_of_a_later_format_halts() -> None:
    head, *rest = state(ShardMachine())
    later = head[:14] + bytes([PROTOCOL_LEVEL + 2]) + head[15:]
    with pytest.raises(UnknownCommandError, match=f"has protocol level {PROTOCOL_LEVEL + 1}"):
        _restore(ShardMachine(), [later, *rest])


def test_new_snapshot_invalidates_an_earlier_one() -> None:
    log = Log(ShardMachine())
    log.own()
    log.commit(*(block(number) for number in range(50)))
    first = log.machine.snapshot()
    next(first)
    second = log.machine.snapshot()
    log.commit(*(block(number) for number in range(50, 99)))
    with pytest.raises(InternalError, match="invalidated"):
        list(first)
    assert restored(log.machine, second).applied == log.machine.applied - 1


def test_a_digest_does_not_disturb_a_snapshot() -> None:
    log = Log(ShardMachine())
    log.own()
    log.commit(*(block(number) for number in range(50)))
    whole = state(log.machine)
    reading = log.machine.snapshot()
    read = [next(reading), next(reading)]
    named = log.machine.digest()
    log.commit(*(block(number) for number in range(50, 99)))
    assert log.machine.digest() != named
    assert [*read, *reading] == whole
    assert whole[-1].endswith(named)


def test_entries_removed_during_a_snapshot_are_still_in_it() -> None:
    log = Log(ShardMachine())
    log.own()
    log.run(Kind.OPEN_SESSION, client=b"c" * 16, deadline_ms=1)
    log.commit(*(block(number) for number in range(20)))
    for name in "abcdef":
        log.put(name, b"x", ttl_ms=5)
    whole = state(log.machine)
    reading = log.machine.snapshot()
    read = [next(reading), next(reading)]
    log.run(Kind.SET_NAMESPACE, Writer().u32(NAMESPACE).u32(9).u64(0).finish())
    log.tick(SESSION_MS)
    for table, parts in ((0, PARTS), (1, NAMED_PARTS)):
        for part in range(parts):
            log.run(Kind.SWEEP, Writer().u8(table).u16(part).finish())
    assert isinstance(log.machine, ShardMachine)
    assert len(log.machine.manifests) == len(log.machine.named) == len(log.machine.sessions) == 0
    assert [*read, *reading] == whole


def test_abandoned_snapshot_releases_its_copies() -> None:
    log = Log(ShardMachine())
    log.own()
    log.commit(*(block(number) for number in range(50)))
    records = log.machine.manifests._records  # type: ignore[attr-defined]
    reading = log.machine.snapshot()
    log.commit(*(block(number, condition=Condition.OVERWRITE) for number in range(20)))
    assert len(records._copied) > 0
    reading.close()  # type: ignore[attr-defined]
    assert not records._copied
    assert not any(records._unread)
    again = log.machine.snapshot()
    del again  # dropped before its first chunk
    assert not any(records._unread)


def test_restore_discards_commands_applied_while_it_ran() -> None:
    source, target = Log(ShardMachine()), Log(ShardMachine())
    source.own()
    source.commit(block(1))
    chunks = state(source.machine)
    restoration = target.machine.restore()
    for chunk in chunks[:-1]:
        restoration.feed(chunk)
    target.own()
    restoration.feed(chunks[-1])
    restoration.finish()
    assert target.machine.digest() == source.machine.digest()


def test_old_state_is_released_incrementally() -> None:
    log = Log(ShardMachine())
    log.own()
    _restore(log.machine, state(log.machine))
    garbage = log.machine._garbage
    before = len(garbage)
    assert before > PARTS
    log.tick(1)
    assert len(garbage) == before - 1
