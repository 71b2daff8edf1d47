"""Each namespace's audit ledger, and the engines that have reported in it, in the control group.

A ledger is opaque here. Nodes derive the next one and commit it with compare-and-set, so a later
release can change the rules without diverging from this one. As with billing, none of this is in
the change feed, and it has no snapshot chunk while it is empty.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Annotated, Final, TypeAlias

import msgspec

from kvorum.consensus.machines.command import (
    COMMAND_BYTES_MAX,
    HEADER_BYTES,
    Header,
    Outcome,
    Result,
)
from kvorum.consensus.machines.control.namespaces import Namespaces
from kvorum.consensus.machines.encoding import MalformedError, decode_record, pack_chunks
from kvorum.core import limits

_CHANGE_BITS: Final = 32
_UINT64_MAX: Final = 2**64 - 1
_ROW_ENGINES: Final = 128
"""Engines in one line of a snapshot, which must fit in a chunk."""

_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]


class EngineEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An engine's last recorded report. `reported_ms` is Unix time."""

    engine: _Count
    name: Annotated[str, msgspec.Meta(max_length=limits.AUDIT_NAME_BYTES_MAX)]
    reported_ms: _Count
    deleted_blocks: _Count
    is_advisory: bool

    def __post_init__(self) -> None:
        if max(self.engine, self.reported_ms, self.deleted_blocks) > _UINT64_MAX:
            raise MalformedError("number out of range")


class _Record(msgspec.Struct, frozen=True, array_like=True):
    tenant: str
    namespace: str


class Update(_Record, frozen=True):
    """Records reports and, unless `ledger` is None, replaces the ledger of version `if_version`."""

    if_version: _Count
    ledger: bytes | None
    engines: tuple[EngineEntry, ...]


class _LedgerRow(_Record, frozen=True, tag="ledger"):
    version: _Count
    ledger: bytes
    deleted_blocks: _Count


class _EnginesRow(_Record, frozen=True, tag="engines"):
    engines: list[EngineEntry]


@dataclass(slots=True)
class NamespaceAudit:
    """The audit state of one namespace.

    Attributes:
        version: grows with each new ledger, and when the name is created again.
        ledger: an encoded `kvorum.v1.AuditLedger`.
        deleted_blocks: the total of all engines, including those dropped from `engines`.
        engines: by id, least recent first.
    """

    version: int
    ledger: bytes = b""
    deleted_blocks: int = 0
    engines: dict[int, EngineEntry] = field(default_factory=dict)


_UPDATE: Final = msgspec.json.Decoder(Update)
_ROW: Final[msgspec.json.Decoder[_LedgerRow | _EnginesRow]] = msgspec.json.Decoder(
    _LedgerRow | _EnginesRow
)


def encode_bodies(updates: Iterable[Update]) -> Iterator[bytes]:
    """Return the bodies of as many `RECORD_AUDIT` commands as the updates need, in order."""
    return _encode(updates, COMMAND_BYTES_MAX - HEADER_BYTES)


def _encode(records: Iterable[_Record], chunk_bytes: int) -> Iterator[bytes]:
    return pack_chunks((msgspec.json.encode(record) + b"\n" for record in records), chunk_bytes)


class AuditState:
    """The audit state. Its limits apply per tenant, so none can displace another.

    Attributes:
        tenants: the live namespaces in which an engine has reported, by tenant and name.
    """

    def __init__(self, namespaces: Namespaces) -> None:
        self.tenants: dict[str, dict[str, NamespaceAudit]] = {}
        self._namespaces = namespaces

    def find(self, tenant: str, namespace: str) -> NamespaceAudit | None:
        """Return a namespace's state, which may be empty; None if there is no such namespace."""
        if (audit := self.tenants.get(tenant, {}).get(namespace)) is not None:
            return audit
        entry = self._namespaces.find(tenant, namespace)
        return None if entry is None else NamespaceAudit((entry.created - 1) << _CHANGE_BITS)

    def remove(self, tenant: str, namespace: str) -> None:
        """Remove the state of a deleted namespace."""
        audits = self.tenants.get(tenant, {})
        audits.pop(namespace, None)
        if not audits:
            self.tenants.pop(tenant, None)

    def record_audit(self, _header: Header, body: bytes) -> Result:
        """Apply a `RECORD_AUDIT`. The result has one byte for each update: its outcome."""
        updates = [decode_record(_UPDATE.decode, line) for line in body.splitlines()]
        return Result(Outcome.OK, bytes(map(self._apply, updates)))

    def _apply(self, update: Update) -> Outcome:
        audit = self.find(update.tenant, update.namespace)
        if audit is None:
            return Outcome.NOT_FOUND
        if update.ledger is not None:
            if update.if_version != audit.version:
                return Outcome.CONDITION
            if not self._has_room(update.tenant, audit.ledger, update.ledger):
                return Outcome.CAPACITY
            audit.ledger = update.ledger
            audit.version += 1
        for entry in update.engines:
            _record_engine(audit, entry)
        audits = self.tenants.setdefault(update.tenant, {})
        audits[update.namespace] = audit
        _limit_engines(audits.items())
        return Outcome.OK

    def _has_room(self, tenant: str, old: bytes, new: bytes) -> bool:
        used_bytes = sum(len(audit.ledger) for audit in self.tenants.get(tenant, {}).values())
        room_bytes = limits.AUDIT_TENANT_BYTES_MAX - used_bytes + len(old)
        return len(new) <= min(room_bytes, limits.AUDIT_LEDGER_BYTES_MAX)

    def encoded(self, chunk_bytes: int) -> Iterator[bytes]:
        """Return the current state as snapshot chunks, which are encoded as they are read."""
        rows: list[_Record] = []
        for tenant, audits in sorted(self.tenants.items()):
            for name, audit in sorted(audits.items()):
                rows.append(
                    _LedgerRow(tenant, name, audit.version, audit.ledger, audit.deleted_blocks)
                )
                engines = list(audit.engines.values())
                rows.extend(
                    _EnginesRow(tenant, name, engines[start : start + _ROW_ENGINES])
                    for start in range(0, len(engines), _ROW_ENGINES)
                )
        return _encode(rows, chunk_bytes)

    def load(self, data: bytes) -> None:
        """Load a chunk that `encoded` produced, or raise `MalformedError`."""
        for row in [decode_record(_ROW.decode, line) for line in data.splitlines()]:
            audits = self.tenants.setdefault(row.tenant, {})
            if isinstance(row, _LedgerRow):
                audits[row.namespace] = NamespaceAudit(row.version, row.ledger, row.deleted_blocks)
            elif row.namespace in audits:
                audits[row.namespace].engines.update((entry.engine, entry) for entry in row.engines)
            else:
                raise MalformedError(f"engines without a ledger in namespace {row.namespace}")


def _record_engine(audit: NamespaceAudit, entry: EngineEntry) -> None:
    known = audit.engines.pop(entry.engine, None)
    counted = 0 if known is None else known.deleted_blocks
    if entry.deleted_blocks < counted:  # a retry has overtaken this report
        entry = msgspec.structs.replace(entry, deleted_blocks=counted)
    audit.deleted_blocks = min(audit.deleted_blocks + entry.deleted_blocks - counted, _UINT64_MAX)
    audit.engines[entry.engine] = entry


def _limit_engines(audits: Collection[tuple[str, NamespaceAudit]]) -> None:
    """Drop a tenant's least recent engines. The name breaks ties, equally on every replica."""
    excess = sum(len(audit.engines) for _, audit in audits) - limits.AUDIT_ENGINES_MAX
    for _ in range(excess):
        _, _, engines = min(
            (next(iter(audit.engines.values())).reported_ms, name, audit.engines)
            for name, audit in audits
            if audit.engines
        )
        del engines[next(iter(engines))]
