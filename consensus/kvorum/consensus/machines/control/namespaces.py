"""The control group's namespace table.

The machine treats fingerprints as opaque bytes. They are validated before a command is proposed, so
a later release can change the rules without diverging from this one.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from kvorum.consensus.machines.command import Outcome
from kvorum.consensus.machines.control.tables import Table, checked_text, name_of
from kvorum.consensus.machines.encoding import MalformedError, Reader, Writer
from kvorum.core import limits
from kvorum.core.fingerprint import Fingerprint

FINGERPRINT_BYTES_MAX: Final = 16 << 10
TOMBSTONES_MAX: Final = 4 * limits.NAMESPACES_MAX
NUMBERS_MAX: Final = 2**32 - 2
GENERATIONS_MAX: Final = 2**32 - 2
LOCAL: Final = 2
PREFERS_LATENCY: Final = 3
ON_HOSTS: Final = 4
ON_HOSTS_PREFERS_LATENCY: Final = 5
"""The values of `NamespacePolicy.at_writer` above 1."""

_POLICY: Final = struct.Struct("<BQQQBBBB")
_MAGIC: Final = b"kvorum.fingerprint.v1\0"
_TIERS_MAX: Final = 2


class NamespacePolicy(NamedTuple):
    """Retention and placement of a namespace's blocks. A TTL or quota of 0 means none.

    Attributes:
        replicas: number of zones that hold each block.
        ttl_ms: lifetime after a block is stored.
        idle_ttl_ms: lifetime after a block's last use.
        quota_bytes: limit per node.
        codec: a `CodecPolicy` number.
        adaptive_ttl: 1 if a predictor chooses a lifetime between the two TTLs.
        tier: 1 for eventual, 2 for strong.
        at_writer: 1 if a block's only copy stays in its writer's zone, 2 for local placement, and
            3 for local placement that prefers latency; 4 and 5 likewise for host nodes.
    """

    replicas: int
    ttl_ms: int = 0
    idle_ttl_ms: int = 0
    quota_bytes: int = 0
    codec: int = 1
    adaptive_ttl: int = 0
    tier: int = 1
    at_writer: int = 0

    def encode(self) -> bytes:
        """Encode the policy."""
        return _POLICY.pack(*self)

    @classmethod
    def read(cls, reader: Reader) -> NamespacePolicy:
        """Read a policy, or raise `MalformedError` if it is invalid."""
        policy = cls._make(_POLICY.unpack(reader.raw(_POLICY.size)))
        adaptive = policy.adaptive_ttl <= (0 < policy.idle_ttl_ms <= policy.ttl_ms)
        in_range = 1 <= policy.replicas <= limits.REPLICAS_MAX and 1 <= policy.tier <= _TIERS_MAX
        locality_valid = not policy.at_writer or policy.replicas == policy.tier == 1
        if policy.at_writer >= ON_HOSTS:
            locality_valid = policy.tier == 1
        if not in_range or not policy.codec or not adaptive or policy.adaptive_ttl > 1:
            raise MalformedError(f"invalid policy {policy}")
        if not locality_valid or policy.at_writer > ON_HOSTS_PREFERS_LATENCY:
            raise MalformedError(f"invalid policy {policy}")
        return policy


class NamespaceEntry(NamedTuple):
    """A namespace or its tombstone.

    Attributes:
        number: a cluster-wide ID that is never reused; shards refer to it by this.
        name: unique within the tenant.
        fingerprint: the model fingerprint in canonical form.
        revision: counts changes, continuing across re-creation of the name.
        created: the revision at which it was created.
        generation: blocks of earlier generations are unreadable.
        deleted: 1 for a tombstone.
    """

    number: int
    tenant: str
    name: str
    fingerprint: bytes
    policy: NamespacePolicy
    revision: int
    created: int
    generation: int
    deleted: int = 0

    @property
    def key(self) -> bytes:
        """Its key in the table."""
        return name_of(self.tenant, self.name)

    def encode(self) -> bytes:
        """Encode the entry."""
        writer = Writer().u32(self.number).text(self.tenant).text(self.name)
        writer.data(self.fingerprint).raw(self.policy.encode()).u64(self.revision)
        return writer.u64(self.created).u32(self.generation).u8(self.deleted).finish()

    @classmethod
    def decode(cls, data: bytes) -> NamespaceEntry:
        """Decode an entry, or raise `MalformedError`."""
        reader = Reader(data)
        number, (tenant, name) = reader.u32(), read_name(reader)
        fingerprint = reader.data(FINGERPRINT_BYTES_MAX)
        policy = NamespacePolicy.read(reader)
        revision, created, generation = reader.u64(), reader.u64(), reader.u32()
        deleted = reader.flag()
        reader.end()
        return cls(
            number, tenant, name, fingerprint, policy, revision, created, generation, int(deleted)
        )


class HostLeaseEntry(NamedTuple):
    """A namespace's host lease, unless that is the default. It has the namespace's key."""

    lease_ms: int

    def encode(self) -> bytes:
        """Encode the entry."""
        return Writer().u32(self.lease_ms).finish()

    @classmethod
    def decode(cls, data: bytes) -> HostLeaseEntry:
        """Decode an entry, or raise `MalformedError`."""
        reader = Reader(data)
        entry = cls(reader.u32())
        reader.end()
        return entry


def read_name(reader: Reader) -> tuple[str, str]:
    """Read a tenant and a namespace name, or raise `MalformedError`."""
    most = limits.NAME_CHARS_MAX
    return checked_text(reader, most), checked_text(reader, most)


class Namespaces:
    """All namespaces, and tombstones of the most recently deleted ones.

    Attributes:
        numbers: the highest namespace number assigned.
        forgotten: the highest revision of any purged tombstone.
    """

    def __init__(self, kind: int) -> None:
        self.table = Table(kind, NamespaceEntry.decode)
        self.numbers = 0
        self.forgotten = 0

    def live(self) -> list[NamespaceEntry]:
        """Return the live namespaces, sorted by tenant and name."""
        return [entry for entry in self.table.records() if not entry.deleted]

    def find(self, tenant: str, name: str) -> NamespaceEntry | None:
        """Return a live namespace, or None."""
        found = self.table.get(name_of(tenant, name))
        return None if found is None or found.deleted else found

    def create(
        self, tenant: str, name: str, fingerprint: bytes, policy: NamespacePolicy
    ) -> tuple[Outcome, NamespaceEntry | None]:
        """Create a namespace. Creating an identical one again changes nothing."""
        current = self.find(tenant, name)
        if current is not None:
            equal = current.fingerprint == fingerprint and current.policy == policy
            return (Outcome.ALREADY_STORED if equal else Outcome.CONFLICT), current
        if len(self.live()) >= limits.NAMESPACES_MAX or self.numbers >= NUMBERS_MAX:
            return Outcome.CAPACITY, None
        tombstone = self.table.get(name_of(tenant, name))
        known = tombstone.revision if tombstone is not None else 0
        revision = max(known, self.forgotten) + 1
        self.numbers += 1
        entry = NamespaceEntry(
            self.numbers, tenant, name, fingerprint, policy, revision, revision, generation=1
        )
        return Outcome.OK, self._set(entry)

    def change(
        self, tenant: str, name: str, if_revision: int, policy: NamespacePolicy
    ) -> tuple[Outcome, NamespaceEntry | None]:
        """Replace a namespace's policy."""
        outcome, current = self._at(tenant, name, if_revision)
        if current is None or outcome is not Outcome.OK:
            return outcome, current
        return outcome, self._set(current._replace(policy=policy, revision=current.revision + 1))

    def bump(
        self, tenant: str, name: str, if_generation: int
    ) -> tuple[Outcome, NamespaceEntry | None]:
        """Start a namespace's next generation. An `if_generation` of 0 matches any."""
        current = self.find(tenant, name)
        if current is None:
            return Outcome.NOT_FOUND, None
        if if_generation and current.generation != if_generation:
            return Outcome.CONDITION, current
        if current.generation >= GENERATIONS_MAX:
            return Outcome.CAPACITY, current
        return Outcome.OK, self._set(
            current._replace(generation=current.generation + 1, revision=current.revision + 1)
        )

    def delete(
        self, tenant: str, name: str, if_revision: int
    ) -> tuple[Outcome, NamespaceEntry | None]:
        """Replace a namespace with its tombstone."""
        outcome, current = self._at(tenant, name, if_revision)
        if current is None or outcome is not Outcome.OK:
            return outcome, current
        return outcome, self._set(current._replace(deleted=1, revision=current.revision + 1))

    def excess_tombstone(self) -> bytes | None:
        """Return the key of the oldest tombstone if there are too many."""
        tombstones = [entry for entry in self.table.records() if entry.deleted]
        if len(tombstones) <= TOMBSTONES_MAX:
            return None
        return min(tombstones, key=lambda entry: entry.number).key

    def purge(self, key: bytes) -> None:
        """Purge a tombstone."""
        entry = self.table.get(key)
        if entry is not None:
            self.forgotten = max(self.forgotten, entry.revision)
            self.table.remove(key)

    def _at(
        self, tenant: str, name: str, if_revision: int
    ) -> tuple[Outcome, NamespaceEntry | None]:
        current = self.find(tenant, name)
        if current is None:
            return Outcome.NOT_FOUND, None
        met = not if_revision or current.revision == if_revision
        return (Outcome.OK if met else Outcome.CONDITION), current

    def _set(self, entry: NamespaceEntry) -> NamespaceEntry:
        self.table.put(entry.key, entry)
        return entry


def fingerprint_of(canonical: bytes) -> Fingerprint:
    """Decode a canonical fingerprint, as specified in docs/reference/keys.md.

    Raises:
        MalformedError: the encoding is invalid.
        FingerprintError: a field is missing or invalid.
    """
    reader = Reader(canonical)
    if reader.raw(len(_MAGIC)) != _MAGIC:
        raise MalformedError("bad magic in fingerprint")
    values: dict[str, object] = {}
    while reader.left:
        name, tag = reader.text(limits.NAME_CHARS_MAX), reader.raw(1)
        if tag == b"s":
            values[name] = reader.text(limits.FINGERPRINT_TEXT_BYTES_MAX)
        elif tag == b"u":
            values[name] = reader.u64()
        else:
            raise MalformedError(f"unknown type tag {tag!r} in fingerprint")
    return Fingerprint.from_mapping(values)
