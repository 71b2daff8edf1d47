"""The protocol level in the control machine."""

import pytest

from kvorum.consensus.errors import UnknownCommandError
from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.commands import raise_level
from kvorum.consensus.machines.control.machine import LEVEL, ControlMachine
from kvorum.core.limits import PROTOCOL_LEVEL
from tests.unit.consensus.machines.controlling import Control
from tests.unit.consensus.machines.proposing import restored


@pytest.fixture
def control():
    return Control(ControlMachine()).bootstrap()


def test_the_level_rises_once_and_never_falls(control):
    before = control.machine.revision
    outcomes = [control.run(Kind.RAISE_LEVEL, raise_level(level)).outcome for level in (1, 1, 0)]
    assert outcomes == [Outcome.OK, Outcome.ALREADY_STORED, Outcome.ALREADY_STORED]
    assert control.machine.protocol_level == 1
    (change,) = control.machine.feed.since(before, 10)
    assert (change.kind, change.value) == (LEVEL, b"\1")
    assert change in control.machine.everything()


@pytest.mark.parametrize("level", [0, 1])
def test_a_snapshot_has_the_level_in_its_format_number(control, level):
    control.run(Kind.RAISE_LEVEL, raise_level(level))
    head, *_ = control.machine.snapshot()
    assert int.from_bytes(head[14:16], "little") == 1 + level
    assert restored(control.machine).protocol_level == level


def test_a_level_above_the_release_halts_the_replica_unchanged(control):
    before = control.machine.digest()
    with pytest.raises(UnknownCommandError, match=f"supports up to {PROTOCOL_LEVEL}"):
        control.run(Kind.RAISE_LEVEL, raise_level(PROTOCOL_LEVEL + 1))
    assert control.machine.digest() == before


@pytest.mark.parametrize("body", [b"", b"\1\0"])
def test_a_malformed_command_raises_nothing(control, body):
    assert control.run(Kind.RAISE_LEVEL, body).outcome is Outcome.MALFORMED
    assert control.machine.protocol_level == 0
