"""Encoders and decoders for the control machine's command bodies.

Decoders raise `MalformedError` for invalid input.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvorum.consensus.machines.control.namespaces import NamespacePolicy
from kvorum.consensus.machines.control.nodes import NodeState, read_member, write_member
from kvorum.consensus.machines.control.tables import checked_text
from kvorum.consensus.machines.encoding import MalformedError, Reader, Writer
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.placement.plan import Move
from kvorum.placement.slots import SlotMap, SlotRun
from kvorum.placement.topology import Member

POLICY_BYTES_MAX: Final = 64 << 10
ANY_REVISION: Final = 2**64 - 1
"""As an expected revision, matches any. A revision of 0 requires the entry to be absent."""


class LeaseGuard(NamedTuple):
    """A lease token that must be valid for a command to apply. An empty name means no guard."""

    lease: str = ""
    token: int = 0


class Bootstrap(NamedTuple):
    """The initial members and slots of a cluster, from the cluster file."""

    cluster: str
    epoch: int
    slots: SlotMap
    members: tuple[Member, ...]

    def encode(self) -> bytes:
        """Return the body of a `BOOTSTRAP`."""
        writer = Writer().text(self.cluster).u64(self.epoch)
        _write_slots(writer, self.slots)
        writer.u32(len(self.members))
        for member in self.members:
            write_member(writer, member)
        return writer.finish()

    @classmethod
    def decode(cls, body: bytes) -> Bootstrap:
        """Decode the body of a `BOOTSTRAP`."""
        reader = Reader(body)
        cluster, epoch = checked_text(reader, limits.NAME_CHARS_MAX), reader.u64()
        slots = read_slots(reader)
        members = tuple(read_member(reader) for _ in range(reader.count(limits.MEMBERS_MAX)))
        reader.end()
        return cls(cluster, epoch, slots, members)


def create_namespace(tenant: str, name: str, fingerprint: bytes, policy: NamespacePolicy) -> bytes:
    """Return the body of a `CREATE_NAMESPACE`. `fingerprint` is in canonical form."""
    return _named(tenant, name).data(fingerprint).raw(policy.encode()).finish()


def change_namespace(
    tenant: str, name: str, policy: NamespacePolicy, if_revision: int = 0
) -> bytes:
    """Return the body of a `CHANGE_NAMESPACE`; revision 0 for any."""
    return _named(tenant, name).u64(if_revision).raw(policy.encode()).finish()


def with_host_lease(body: bytes, lease_ms: int) -> bytes:
    """Extend either body for `CREATE_WITH_HOST_LEASE` or `CHANGE_WITH_HOST_LEASE`."""
    return Writer().raw(body).u32(lease_ms).finish()


def delete_namespace(tenant: str, name: str, if_revision: int = 0) -> bytes:
    """Return the body of a `DELETE_NAMESPACE`; revision 0 for any."""
    return _named(tenant, name).u64(if_revision).finish()


def bump_generation(tenant: str, name: str, if_generation: int = 0) -> bytes:
    """Return the body of a `BUMP_GENERATION`; generation 0 for any."""
    return _named(tenant, name).u32(if_generation).finish()


def set_policy(name: str, value: bytes, if_revision: int = ANY_REVISION) -> bytes:
    """Return the body of a `SET_POLICY`; an empty value removes it."""
    return Writer().text(name).u64(if_revision).data(value).finish()


def set_quota(tenant: str, quota_bytes: int, if_revision: int = ANY_REVISION) -> bytes:
    """Return the body of a `SET_QUOTA`; 0 bytes remove it."""
    return Writer().text(tenant).u64(if_revision).u64(quota_bytes).finish()


def raise_level(level: int) -> bytes:
    """Return the body of a `RAISE_LEVEL`."""
    return Writer().u8(level).finish()


def read_moves(reader: Reader) -> list[Move]:
    """Read the moves of a `MOVE_SLOTS`."""
    count = reader.count(limits.SLOTS)
    return [Move(reader.u16(), reader.u32(), reader.u32()) for _ in range(count)]


def join_node(member: Member, incarnation: int) -> bytes:
    """Return the body of a `JOIN_NODE`."""
    writer = Writer()
    write_member(writer, member)
    return writer.u64(incarnation).finish()


def decode_join_node(body: bytes) -> tuple[Member, int]:
    """Decode the result of `join_node`."""
    reader = Reader(body)
    found = read_member(reader), reader.u64()
    reader.end()
    return found


def mark_node(name: str, incarnation: int, state: NodeState) -> bytes:
    """Return the body of a `MARK_NODE`."""
    return Writer().text(name).u64(incarnation).u8(state).finish()


def retire_shard(shard: int) -> bytes:
    """Return the body of a `RETIRE_SHARD`."""
    return Writer().u32(shard).finish()


def set_leader(shard: int, node: str, term: int) -> bytes:
    """Return the body of a `SET_LEADER`."""
    return Writer().u32(shard).text(node).u64(term).finish()


def acquire_lease(lease: str, holder: str, ttl_ms: int) -> bytes:
    """Return the body of an `ACQUIRE_LEASE`."""
    return Writer().text(lease).text(holder).u64(ttl_ms).finish()


def renew_lease(lease: str, token: int, ttl_ms: int) -> bytes:
    """Return the body of a `RENEW_LEASE`."""
    return Writer().text(lease).u64(token).u64(ttl_ms).finish()


def release_lease(lease: str, token: int) -> bytes:
    """Return the body of a `RELEASE_LEASE`."""
    return Writer().text(lease).u64(token).finish()


def read_guard(reader: Reader) -> LeaseGuard:
    """Read a lease guard, which may be empty."""
    return LeaseGuard(reader.text(limits.NAME_CHARS_MAX, least=0), reader.u64())


def read_slots(reader: Reader) -> SlotMap:
    """Read a run-length encoded slot map, which must cover all slots exactly."""
    count = reader.count(limits.SLOTS)
    runs = [SlotRun(reader.u16(), reader.u16()) for _ in range(count)]
    try:
        return SlotMap.from_runs(runs)
    except InvalidArgumentError as error:
        raise MalformedError(str(error)) from error


def encode_slots(epoch: int, slots: SlotMap) -> bytes:
    """Encode an epoch and slot map as the value of a `Change`."""
    writer = Writer().u64(epoch)
    _write_slots(writer, slots)
    return writer.finish()


def decode_slots(data: bytes) -> tuple[int, SlotMap]:
    """Decode the result of `encode_slots`."""
    reader = Reader(data)
    found = reader.u64(), read_slots(reader)
    reader.end()
    return found


def _write_slots(writer: Writer, slots: SlotMap) -> None:
    runs: Sequence[SlotRun] = slots.runs()
    writer.u32(len(runs))
    for run in runs:
        writer.u16(run.count).u16(run.shard)


def _named(tenant: str, name: str) -> Writer:
    return Writer().text(tenant).text(name)
