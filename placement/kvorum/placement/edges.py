"""Which slots are offloaded, and to which edge node.

The control group stores only the share and the list of edges. Everyone derives the slots from them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import msgspec

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.placement.topology import Member

SHARE_POLICY: Final = "autoscaler/offload"
EDGES_POLICY: Final = "autoscaler/edges"
EDGES_MAX: Final = 64
"""Edge nodes in one cluster."""

_STRIDE: Final = 10_125
"""Odd and close to SLOTS / golden ratio, so that any run of slots gets its share."""


@dataclass(frozen=True, slots=True)
class Edge:
    """A registered edge node. `incarnation` increases with every restart.

    One that `has_host_token` must be sent no admin or peer token; see `credentials.concealed`.
    """

    name: str
    zone: str
    address: str
    incarnation: int = 0
    has_host_token: bool = False

    def as_member(self) -> Member:
        """Return the edge as a node to connect to. It reports all its blocks as those of shard 0.

        Raises:
            InvalidArgumentError: a field is malformed.
        """
        return Member(self.name, self.zone, 0, self.address)


@dataclass(frozen=True, slots=True)
class EdgeMap:
    """Assigns a share of the slots to edges.

    A larger share only adds slots, and an edge that comes or goes moves only its own slots.
    """

    share: float
    edges: tuple[Member, ...]
    _assigned: dict[int, Member] = field(default_factory=dict, repr=False, compare=False)

    def edge_of(self, slot: int) -> Member | None:
        """Return the edge that serves a slot, or None if the slot is not offloaded."""
        if slot * _STRIDE % limits.SLOTS >= self.share * limits.SLOTS or not self.edges:
            return None
        edge = self._assigned.get(slot)
        if edge is None:  # rendezvous hashing
            edge = self._assigned[slot] = max(
                self.edges, key=lambda one: hashlib.blake2s(f"{slot}/{one.name}".encode()).digest()
            )
        return edge


def encode_share(share: float) -> bytes:
    """Return the value of `SHARE_POLICY`.

    Raises:
        InvalidArgumentError: the share is not a number from 0 to 1.
    """
    if isinstance(share, bool) or not isinstance(share, int | float) or not 0 <= share <= 1:
        raise InvalidArgumentError(f"share is {shown(share)}", field="share", limit="0 to 1")
    return msgspec.json.encode(float(share)) if share else b""


def decode_share(value: bytes) -> float:
    """Decode `SHARE_POLICY`. A missing or invalid value offloads nothing."""
    try:
        share = msgspec.json.decode(value, type=float)
    except msgspec.MsgspecError:
        return 0.0
    return share if 0 <= share <= 1 else 0.0


def encode_edges(edges: Iterable[Edge]) -> bytes:
    """Return the value of `EDGES_POLICY`."""
    ordered = sorted(edges, key=lambda edge: edge.name)
    return msgspec.json.encode(ordered) if ordered else b""


def decode_edges(value: bytes) -> tuple[Edge, ...]:
    """Decode `EDGES_POLICY`. A missing or invalid value lists no edge."""
    try:
        edges = msgspec.json.decode(value, type=tuple[Edge, ...])
        for edge in edges:
            edge.as_member()
    except (msgspec.MsgspecError, InvalidArgumentError):
        return ()
    return edges
