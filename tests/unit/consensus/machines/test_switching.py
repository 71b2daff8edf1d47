"""A map may wait for the turns of a switch only if these bring all that it has to say."""

from __future__ import annotations

from kvorum.consensus.machines.passages import Turn, TurnSlots
from kvorum.consensus.machines.shard_commands import Ownership, slot_bits
from kvorum.consensus.machines.territory import Territory
from kvorum.placement.moves import Fence


def test_a_map_waits_for_turns_and_for_nothing_else() -> None:
    territory = Territory()
    territory.own(Ownership(1, 2, 3, slot_bits({1, 2})))
    switched = Ownership(2, 2, 3, slot_bits({1}))
    assert not territory.is_switching_to(switched)
    territory.turn(TurnSlots(Fence(1, 1), (2,), Turn.HOLD))
    assert territory.is_switching_to(switched)
    assert not territory.is_switching_to(switched._replace(slots=slot_bits({1, 3})))
    territory.turn(TurnSlots(Fence(1, 2), (2,), Turn.LEAVE, epoch=2))
    assert not territory.is_switching_to(switched)
