"""Encoders for the commands that the control machine accepts but no node proposes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvorum.consensus.machines.control.commands import LeaseGuard, encode_slots
from kvorum.consensus.machines.encoding import Writer
from kvorum.placement.plan import Move
from kvorum.placement.slots import SlotMap

NO_GUARD: Final = LeaseGuard()


def set_slots(if_epoch: int, slots: SlotMap, guard: LeaseGuard = NO_GUARD) -> bytes:
    """Return the body of a `SET_SLOTS`."""
    return _guarded(guard).raw(encode_slots(if_epoch, slots)).finish()


def move_slots(if_epoch: int, moves: Sequence[Move], guard: LeaseGuard = NO_GUARD) -> bytes:
    """Return the body of a `MOVE_SLOTS`."""
    writer = _guarded(guard).u64(if_epoch).u32(len(moves))
    for move in moves:
        writer.u16(move.slot).u32(move.source).u32(move.target)
    return writer.finish()


def remove_node(name: str, incarnation: int, guard: LeaseGuard = NO_GUARD) -> bytes:
    """Return the body of a `REMOVE_NODE`."""
    return _guarded(guard).text(name).u64(incarnation).finish()


def _guarded(guard: LeaseGuard) -> Writer:
    return Writer().text(guard.lease).u64(guard.token)
