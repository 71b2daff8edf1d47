"""What the engine and the control process tell each other of the slots that are read most."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvorum.node.engine.event import Event

HOT_MAX: Final = 32
"""Slots that are told of: more cannot have a twentieth of a node's reads each, which is what
`bench.load_planner` divides or holds in every zone."""


@dataclass(frozen=True, slots=True)
class SetHot(Event[None]):
    """These slots are hot from now on, and no others; see `kvorum.node.cluster.membership`."""

    slots: tuple[int, ...]
