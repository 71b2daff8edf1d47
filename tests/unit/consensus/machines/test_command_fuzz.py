"""For any committed bytes, a machine returns a result or halts on an unknown command.

Method: hypothesis corrupts the bodies of well-formed commands of every kind and applies them to
machines in the middle of a log. Two replicas must agree, and an exception is a defect.
"""

from __future__ import annotations

import json
import struct
import tracemalloc
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.consensus.errors import UnknownCommandError
from kvorum.consensus.machines.base import Machine
from kvorum.consensus.machines.command import COMMAND_BYTES_MAX, HEADER_BYTES, Result
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.shard.machine import ShardMachine
from tests.unit.consensus.machines.proposing import Log, block, restored

FILE = Path(__file__).parents[3] / "vectors" / "machines.json"
LOGS = {
    vector["machine"]: [
        (entry["index"], bytes.fromhex(entry["command"])) for entry in vector["log"]
    ]
    for vector in json.loads(FILE.read_text(encoding="utf-8"))
}
MACHINES: list[type[Machine]] = [ShardMachine, ControlMachine]


@st.composite
def damaged(draw: st.DrawFn, command: bytes) -> bytes:
    """A command with a changed body and a matching length in its header."""
    body = bytearray(command[HEADER_BYTES:])
    how = draw(st.sampled_from(["flip", "cut", "more", "numbers", "any"]))
    if how == "flip" and body:
        for _ in range(draw(st.integers(1, 4))):
            body[draw(st.integers(0, len(body) - 1))] = draw(st.integers(0, 255))
    elif how == "cut":
        del body[draw(st.integers(0, len(body))) :]
    elif how == "more":
        body += draw(st.binary(max_size=200))
    elif how == "numbers" and len(body) >= 8:
        at = draw(st.integers(0, len(body) - 8))
        number = draw(st.sampled_from([0, 1, 2**16 - 1, 2**31, 2**32 - 1, 2**63, 2**64 - 1]))
        struct.pack_into("<Q", body, at, number)
    elif how == "any":
        body = bytearray(draw(st.binary(max_size=300)))
    return command[: HEADER_BYTES - 4] + struct.pack("<I", len(body)) + bytes(body)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.sampled_from(MACHINES), st.data())
def test_a_damaged_body_never_raises(kind: type[Machine], data: st.DataObject) -> None:
    log = LOGS[kind.name]
    upto = data.draw(st.integers(1, len(log) - 1))
    replicas = [kind(), kind()]
    for machine in replicas:
        for index, command in log[:upto]:
            machine.apply(index, command)
    index = log[upto][0]
    for _ in range(data.draw(st.integers(1, 4))):
        command = data.draw(damaged(data.draw(st.sampled_from(log))[1]))
        try:
            results = {machine.apply(index, command) for machine in replicas}
        except UnknownCommandError as error:
            if error.field == "protocol_level":  # a later level stops a replica, by design
                continue
            raise
        assert len(results) == 1
        Result.decode(results.pop())
        index += 1
    one, other = replicas
    assert one.digest() == other.digest() == restored(one).digest()


@pytest.mark.slow
@pytest.mark.smoke
@settings(max_examples=200, deadline=None)
@given(st.sampled_from(MACHINES), st.binary(max_size=200))
def test_arbitrary_bytes_return_a_result_or_halt(kind: type[Machine], command: bytes) -> None:
    machine = kind()
    before = machine.digest()
    try:
        Result.decode(machine.apply(1, command))
    except UnknownCommandError:
        assert machine.digest() == before


def test_largest_commit_batch_is_applied() -> None:
    log = Log(ShardMachine())
    log.own()
    items = [block(number) for number in range(1_024)]
    assert len(log.commit(*items)) == 1_024
    assert len(log.commands[-1][1]) < COMMAND_BYTES_MAX


@pytest.mark.slow
@pytest.mark.parametrize("count", [20_000])
def test_a_manifest_costs_less_than_400_bytes(count: int) -> None:
    log = Log(ShardMachine())
    log.own()
    log.commit(*(block(number) for number in range(1_000)))
    log.commands.clear()
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        for first in range(1_000, count + 1_000, 1_000):
            log.commit(*(block(number) for number in range(first, first + 1_000)))
            log.commands.clear()
            log.machine.feed.reset(log.machine.revision)  # bounded on its own
        after = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert len(log.machine.manifests) == count + 1_000  # type: ignore[attr-defined]
    assert (after - before) / count < 400
