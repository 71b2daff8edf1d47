"""Client sequence numbers: every retry gets its result, and nothing is applied twice."""

from __future__ import annotations

import random

import pytest

from kvorum.consensus.machines.command import Kind, Outcome, Proposal
from kvorum.consensus.machines.sessions import SEQUENCES_MAX, Sequencer
from kvorum.consensus.machines.shard.commands import Condition, encode_commit
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.core.errors import OverloadedError
from tests.unit.consensus.machines.proposing import CLIENT, Log, block


def test_numbers_grow_and_the_lowest_is_the_oldest_outstanding() -> None:
    sequencer = Sequencer(CLIENT)
    first, second, third = (sequencer.begin(deadline_ms=9) for _ in range(3))
    assert [(one.sequence, one.lowest) for one in (first, second, third)] == [
        (1, 1),
        (2, 1),
        (3, 1),
    ]
    assert first.deadline_ms == 9
    sequencer.end(2)
    assert sequencer.lowest == 1
    sequencer.end(1)
    assert sequencer.lowest == 3
    sequencer.end(3)
    sequencer.end(3)
    assert sequencer.begin() == Proposal(client=CLIENT, sequence=4, lowest=4)


def test_sequencer_window_matches_the_machines() -> None:
    log = Log(ShardMachine())
    log.own()
    log.run(Kind.OPEN_SESSION, client=CLIENT, deadline_ms=9)
    sequencer = Sequencer(CLIENT)
    proposals = [sequencer.begin() for _ in range(SEQUENCES_MAX)]
    with pytest.raises(OverloadedError, match="1024 commands"):
        sequencer.begin()
    assert log.apply(proposals[-1].command(Kind.TICK)).outcome is Outcome.OK
    sequencer.end(1)
    assert log.apply(sequencer.begin().command(Kind.TICK)).outcome is Outcome.OK


def test_retries_in_any_order_take_effect_once() -> None:
    rng = random.Random(1)
    log = Log(ShardMachine())
    log.own()
    log.run(Kind.OPEN_SESSION, client=CLIENT, deadline_ms=9)
    sequencer = Sequencer(CLIENT)
    outstanding: dict[int, bytes] = {}
    answers: dict[int, bytes] = {}
    for number in range(1, 1_000):
        proposal = sequencer.begin(deadline_ms=1_000)
        item = block(number % 50, condition=Condition.OVERWRITE, write=number)
        outstanding[proposal.sequence] = proposal.command(Kind.COMMIT, encode_commit(1, [item]))
        for _ in range(3):
            sequence = rng.choice(list(outstanding))
            result = log.apply(outstanding[sequence])
            assert result.outcome is Outcome.OK
            assert answers.setdefault(sequence, result.body) == result.body
            if rng.random() < 0.4:
                del outstanding[sequence]
                sequencer.end(sequence)
            if not outstanding:
                break
    assert log.machine.revision == 1 + len(answers)  # and the ownership
