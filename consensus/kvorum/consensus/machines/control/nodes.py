"""The control group's tables of nodes, shard leaders and leases.

They record state transitions, never heartbeats. Decoders raise `MalformedError` for invalid input.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final, NamedTuple

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.tables import Table, checked_text
from kvorum.consensus.machines.encoding import MalformedError, Reader, Writer
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.placement.topology import Member

LEASES_MAX: Final = 1_024
LEASE_MS_MAX: Final = 3_600_000
_ADDRESS_MAX: Final = limits.ADDRESS_CHARS_MAX
_NAME_MAX: Final = limits.NAME_CHARS_MAX


class NodeState(enum.IntEnum):
    """A node's recorded health."""

    UNKNOWN = 0
    """A member that has not joined yet."""
    UP = 1
    SUSPECT = 2
    DOWN = 3
    DRAINING = 4
    DRAINED = 5


NEXT: Final[dict[NodeState, frozenset[NodeState]]] = {
    NodeState.UNKNOWN: frozenset({NodeState.SUSPECT}),
    NodeState.UP: frozenset({NodeState.SUSPECT, NodeState.DRAINING}),
    NodeState.SUSPECT: frozenset({NodeState.UP, NodeState.DOWN}),
    NodeState.DOWN: frozenset({NodeState.UP}),
    NodeState.DRAINING: frozenset({NodeState.UP, NodeState.DRAINED, NodeState.DOWN}),
    NodeState.DRAINED: frozenset({NodeState.UP, NodeState.DOWN}),
}
"""Allowed transitions. A node that is up must be suspected before it is marked down."""

REMOVABLE: Final = frozenset({NodeState.UNKNOWN, NodeState.DOWN, NodeState.DRAINED})


class NodeEntry(NamedTuple):
    """A node's registration.

    Attributes:
        incarnation: 0 until it joins.
        changed_ms: log time at which it reached `state`.
    """

    member: Member
    incarnation: int
    state: NodeState
    changed_ms: int

    def encode(self) -> bytes:
        """Encode the entry."""
        writer = Writer()
        write_member(writer, self.member)
        return writer.u64(self.incarnation).u8(self.state).u64(self.changed_ms).finish()

    @classmethod
    def decode(cls, data: bytes) -> NodeEntry:
        """Decode an entry."""
        reader = Reader(data)
        member, incarnation = read_member(reader), reader.u64()
        state, changed_ms = reader.choice(NodeState), reader.u64()
        reader.end()
        return cls(member, incarnation, state, changed_ms)


class LeaderEntry(NamedTuple):
    """The leader of a shard's group in `term`."""

    node: str
    term: int

    def encode(self) -> bytes:
        """Encode the entry."""
        return Writer().text(self.node).u64(self.term).finish()

    @classmethod
    def decode(cls, data: bytes) -> LeaderEntry:
        """Decode an entry."""
        reader = Reader(data)
        found = cls(reader.text(_NAME_MAX), reader.u64())
        reader.end()
        return found


class LeaseEntry(NamedTuple):
    """A lease, held until `expires_ms` in log time.

    `token` is its fencing token, which is greater than every earlier token of any lease.
    """

    holder: str
    token: int
    expires_ms: int

    def encode(self) -> bytes:
        """Encode the entry."""
        return Writer().text(self.holder).u64(self.token).u64(self.expires_ms).finish()

    @classmethod
    def decode(cls, data: bytes) -> LeaseEntry:
        """Decode an entry."""
        reader = Reader(data)
        found = cls(reader.text(_NAME_MAX), reader.u64(), reader.u64())
        reader.end()
        return found


class ValueEntry(NamedTuple):
    """A policy, or a quota as 8 bytes, with its revision."""

    revision: int
    value: bytes

    def encode(self) -> bytes:
        """Encode the entry."""
        return Writer().u64(self.revision).raw(self.value).finish()

    @classmethod
    def decode(cls, data: bytes) -> ValueEntry:
        """Decode an entry."""
        reader = Reader(data)
        return cls(reader.u64(), reader.rest())


def write_member(writer: Writer, member: Member) -> None:
    """Write a member."""
    writer.text(member.name).text(member.zone).u32(member.shard).text(member.address)


def read_member(reader: Reader) -> Member:
    """Read and validate a member."""
    name, zone = checked_text(reader, _NAME_MAX), checked_text(reader, _NAME_MAX)
    shard, address = reader.u32(), reader.text(_ADDRESS_MAX)
    try:
        return Member(name, zone, shard, address)
    except InvalidArgumentError as error:
        raise MalformedError(str(error)) from error


class NodeRegistry:
    """Nodes by name, and leaders by shard number."""

    def __init__(self, node_kind: int, leader_kind: int) -> None:
        self.nodes = Table(node_kind, NodeEntry.decode)
        self.leaders = Table(leader_kind, LeaderEntry.decode)

    def members(self) -> tuple[Member, ...]:
        """Return all members, sorted by name."""
        return tuple(entry.member for entry in self.nodes.records())

    def incarnation(self, name: str) -> int:
        """Return a node's incarnation; 0 if it has not joined."""
        entry = self.nodes.get(name.encode())
        return 0 if entry is None else entry.incarnation

    def has_shard(self, shard: int) -> bool:
        """Whether a shard has a member."""
        return any(entry.member.shard == shard for entry in self.nodes.records())

    def add_member(self, member: Member, clock_ms: int) -> None:
        """Add a member that has not joined yet."""
        entry = NodeEntry(member, 0, NodeState.UNKNOWN, clock_ms)
        self.nodes.put(member.name.encode(), entry)

    def join(
        self, member: Member, incarnation: int, clock_ms: int
    ) -> tuple[Outcome, Member | None, bool]:
        """Register a node's latest incarnation.

        Returns:
            The outcome, the previously known member, and whether anything changed.
        """
        known = self.nodes.get(member.name.encode())
        before = known.member if known is not None else None
        outcome = self._check_join(member, incarnation, known)
        if outcome is not Outcome.OK:
            return outcome, before, False
        if known is not None and known.incarnation == incarnation:
            return Outcome.OK, before, False
        entry = NodeEntry(member, incarnation, NodeState.UP, clock_ms)
        self.nodes.put(member.name.encode(), entry)
        return Outcome.OK, before, True

    def _check_join(self, member: Member, incarnation: int, known: NodeEntry | None) -> Outcome:
        if incarnation < 1 or (known is not None and incarnation < known.incarnation):
            return Outcome.STALE_INCARNATION
        if known is None:
            if len(self.nodes) >= limits.MEMBERS_MAX:
                return Outcome.CAPACITY
        elif (known.member.zone, known.member.shard) != (member.zone, member.shard):
            return Outcome.CONFLICT
        elif known.incarnation == incarnation and known.member != member:
            return Outcome.CONFLICT  # an incarnation has one address
        return Outcome.CONFLICT if self._conflicts(member) else Outcome.OK

    def _conflicts(self, member: Member) -> bool:
        zones = {member.zone}
        for entry in self.nodes.records():
            other = entry.member
            zones.add(other.zone)
            same_position = (other.zone, other.shard) == (member.zone, member.shard)
            if other.name != member.name and (same_position or other.address == member.address):
                return True
        return len(zones) > limits.ZONES_MAX

    def mark(
        self, name: str, incarnation: int, state: NodeState, clock_ms: int
    ) -> tuple[Outcome, bool]:
        """Change a node's state; return the outcome and whether anything changed."""
        known = self.nodes.get(name.encode())
        if known is None:
            return Outcome.NOT_FOUND, False
        if incarnation < known.incarnation:
            return Outcome.STALE_INCARNATION, False
        if incarnation > known.incarnation:
            return Outcome.FORBIDDEN, False  # it must join first
        if state is known.state:
            return Outcome.OK, False
        if state not in NEXT[known.state]:
            return Outcome.FORBIDDEN, False
        self.nodes.put(name.encode(), known._replace(state=state, changed_ms=clock_ms))
        return Outcome.OK, True

    def remove(self, name: str, incarnation: int, in_use: Mapping[int, int]) -> Outcome:
        """Remove an out-of-service node, unless it is the last of a shard that is in use."""
        known = self.nodes.get(name.encode())
        if known is None:
            return Outcome.NOT_FOUND
        if incarnation != known.incarnation:
            return Outcome.STALE_INCARNATION
        shard = known.member.shard
        shard_size = sum(entry.member.shard == shard for entry in self.nodes.records())
        if known.state not in REMOVABLE or (shard_size == 1 and in_use.get(shard, 0)):
            return Outcome.FORBIDDEN
        self.nodes.remove(name.encode())
        return Outcome.OK

    def leader_key(self, shard: int) -> bytes:
        """Return the key of a shard's leader entry."""
        return shard.to_bytes(4, "big")

    def set_leader(self, shard: int, node: str, term: int) -> tuple[Outcome, int]:
        """Record a shard's leader for a term; return the outcome and the resulting term."""
        known = self.leaders.get(self.leader_key(shard))
        if not self.has_shard(shard):
            return Outcome.NOT_FOUND, 0
        if known is not None and term <= known.term:
            same = term == known.term and node == known.node
            return (Outcome.ALREADY_STORED if same else Outcome.CONDITION), known.term
        self.leaders.put(self.leader_key(shard), LeaderEntry(node, term))
        return Outcome.OK, term


class Leases:
    """Named leases, each with one holder at a time and a fencing token."""

    def __init__(self, kind: int) -> None:
        self.table = Table(kind, LeaseEntry.decode)

    def allows(self, lease: str, token: int, clock_ms: int) -> bool:
        """Whether a command guarded by this lease may apply now. An unguarded one always may."""
        return not lease or self._held(lease, token, clock_ms) is not None

    def apply(self, kind: int, body: bytes, token: int, clock_ms: int) -> tuple[Outcome, str]:
        """Apply a lease command and return its outcome and the lease's name."""
        reader = Reader(body)
        lease = reader.text(limits.NAME_CHARS_MAX)
        if kind == Kind.ACQUIRE_LEASE:
            holder, ttl_ms = reader.text(limits.NAME_CHARS_MAX), _read_ttl(reader)
            reader.end()
            return self.acquire(lease, holder, ttl_ms, token, clock_ms), lease
        held = reader.u64()
        if kind == Kind.RENEW_LEASE:
            ttl_ms = _read_ttl(reader)
            reader.end()
            return self.renew(lease, held, ttl_ms, clock_ms), lease
        reader.end()
        return self.release(lease, held), lease

    def acquire(self, lease: str, holder: str, ttl_ms: int, token: int, clock_ms: int) -> Outcome:
        """Grant a free lease under a new token.

        The current holder may also acquire it again, which fences its own earlier token.
        """
        held = self.table.get(lease.encode())
        if held is not None and held.expires_ms > clock_ms and held.holder != holder:
            return Outcome.LEASE_HELD
        if held is None and len(self.table) >= LEASES_MAX:
            self._expire(clock_ms)
            if len(self.table) >= LEASES_MAX:
                return Outcome.CAPACITY
        self.table.put(lease.encode(), LeaseEntry(holder, token, clock_ms + ttl_ms))
        return Outcome.OK

    def renew(self, lease: str, token: int, ttl_ms: int, clock_ms: int) -> Outcome:
        """Extend a lease that has not expired."""
        held = self._held(lease, token, clock_ms)
        if held is None:
            return Outcome.STALE_TOKEN
        expires_ms = max(held.expires_ms, clock_ms + ttl_ms)
        self.table.put(lease.encode(), held._replace(expires_ms=expires_ms))
        return Outcome.OK

    def release(self, lease: str, token: int) -> Outcome:
        """Release a lease."""
        held = self.table.get(lease.encode())
        if held is None or held.token != token:
            return Outcome.STALE_TOKEN
        self.table.remove(lease.encode())
        return Outcome.OK

    def _held(self, lease: str, token: int, clock_ms: int) -> LeaseEntry | None:
        held = self.table.get(lease.encode())
        if held is None or held.token != token or held.expires_ms <= clock_ms:
            return None
        return held

    def _expire(self, clock_ms: int) -> None:
        for name, held in self.table.items():
            if held.expires_ms <= clock_ms:
                self.table.remove(name)


def _read_ttl(reader: Reader) -> int:
    ttl_ms = reader.u64()
    if not 1 <= ttl_ms <= LEASE_MS_MAX:
        raise MalformedError(f"invalid lease TTL {ttl_ms} ms")
    return ttl_ms
