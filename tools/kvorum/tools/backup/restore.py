"""Restores a backup. It only adds what the cluster lacks, so it can be repeated."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias, TypeVar

from kvorum.client import AsyncAdmin, Consistency
from kvorum.core import limits
from kvorum.core.errors import UnavailableError
from kvorum.placement.credentials import ANONYMOUS, Credential, Token
from kvorum.tools.backup.format import (
    DamagedBackupError,
    Manifest,
    decode_page,
    read_catalog,
    read_control,
    read_file,
    verify,
)
from kvorum.tools.backup.retry import retried
from kvorum.tools.backup.storage import Storage
from kvorum.tools.errors import ConflictError
from kvorum.v1 import backup_pb2, membership_pb2, namespace_pb2

T = TypeVar("T")
_Entry: TypeAlias = list[backup_pb2.EntryChunk]

VERSION_GAP: Final = 1 << 32
"""Added to a backup's highest version, to also exceed those given out after the backup."""

_CALL_ENTRIES: Final = 256


class RestoreRun:
    """One restore. A step that fails is retried for `retry_s`.

    With `replace_tenants`, the tenants and their tokens become those of the backup.

    Attributes:
        counts: the entries that were "stored", already "present" or "expired", and the "tenants"
            and "namespaces" that were created.
        absent_hosts: the host nodes of a lost cluster that have not joined this one.
    """

    def __init__(
        self,
        admin: AsyncAdmin,
        storage: Storage,
        manifest: Manifest,
        retry_s: float,
        *,
        replace_tenants: bool = False,
    ) -> None:
        self._replaces_tenants = replace_tenants
        self.counts = Counter(
            dict.fromkeys(("tenants", "namespaces", "stored", "present", "expired"), 0)
        )
        self.absent_hosts: list[str] = []
        self._admin = admin
        self._storage = storage
        self._manifest = manifest
        self._retry_s = retry_s

    async def run(self) -> None:
        """Check the cluster and the whole backup, then restore it.

        Raises:
            ConflictError: the backup does not fit this cluster; nothing was changed.
            DamagedBackupError: it is incomplete or corrupt; nothing was changed.
        """
        backups = self._admin.backups
        saved = await asyncio.to_thread(read_catalog, self._storage, self._manifest)
        found = await self._retried(backups.catalog)
        check_compatible(saved, found, replace_tenants=self._replaces_tenants)
        await asyncio.to_thread(verify, self._storage, self._manifest)
        control = backup_pb2.ControlPage()
        if self._manifest.control is not None:
            control = await asyncio.to_thread(read_control, self._storage, self._manifest.control)
        if self._replaces_tenants:
            await self._retried(partial(self._replace_tenants, saved))
        await self._retried(partial(self._create, saved))
        # Before the entries, so that no hit on them has the wrong price or escapes a finding.
        source = saved.cluster_incarnation
        for record in control.records:
            request = backup_pb2.ImportControlRequest(source_incarnation=source, record=record)
            await self._retried(partial(backups.import_control, request))
        if saved.cluster_incarnation != found.cluster_incarnation:
            await self._import_hosts(saved)
        current = _by_name(await self._retried(backups.catalog))
        numbers = {
            one.number: current[name].number
            for name, one in _by_name(saved).items()
            if name in current
        }
        await retried(self._raise_versions, self._retry_s)
        for file in self._manifest.pages:
            entries = list(decode_page(await asyncio.to_thread(read_file, self._storage, file)))
            for chunks in entries:
                _renumber(chunks, numbers)
            await retried(partial(self._import, entries), self._retry_s)
        await self._retried(partial(self._set_quotas, saved))
        request = backup_pb2.ImportControlRequest(source_incarnation=source, is_complete=True)
        await self._retried(partial(backups.import_control, request))

    async def _retried(self, step: Callable[[], Awaitable[T]]) -> T:
        return await retried(lambda _: step(), self._retry_s)

    async def _replace_tenants(self, saved: backup_pb2.Catalog) -> None:
        """Apply the rotations and removals that came after the cluster file was written."""
        credentials, current = self._admin.credentials, await self._admin.backups.catalog()
        tenants = {one.principal for one in current.tenants}
        # New tenants come last, because a cluster refuses them while `default` needs no token.
        for name in tenants - {one.principal for one in saved.tenants}:
            await credentials.remove_tenant(name)
        for tenant in sorted(saved.tenants, key=lambda one: one.principal not in tenants):
            if tokens := _tokens(tenant):
                await credentials.put(Credential(tenant.principal, tokens))
                self.counts["tenants"] += tenant.principal not in tenants

    async def _create(self, saved: backup_pb2.Catalog) -> None:
        """Create the missing tenants and namespaces, without quotas until the data is in."""
        backups = self._admin.backups
        current, zones = await backups.catalog(), len((await backups.cluster_map()).zones)
        tenants, namespaces = {one.principal for one in current.tenants}, _by_name(current)
        for tenant in saved.tenants:
            if tenant.principal not in tenants and (tokens := _tokens(tenant)):
                await self._admin.credentials.put(Credential(tenant.principal, tokens))
                self.counts["tenants"] += 1
        missing = {name: one for name, one in _by_name(saved).items() if name not in namespaces}
        for one in missing.values():
            wanted = namespace_pb2.Namespace()
            wanted.CopyFrom(one.namespace)
            wanted.policy.quota_bytes = 0
            wanted.policy.replicas = min(wanted.policy.replicas, zones)
            await backups.create_namespace(wanted)
            self.counts["namespaces"] += 1
        # A member that has missed the deletion of a namespace reports it as existing.
        absent = missing.keys() - _by_name(await backups.catalog())
        if absent:
            self.counts["namespaces"] -= len(absent)
            raise UnavailableError(f"namespace {'/'.join(min(absent))} was not created")

    async def _import_hosts(self, saved: backup_pb2.Catalog) -> None:
        """Make deletes name the lost cluster's hosts, which may still serve under its leases."""
        leases_ms = (one.namespace.policy.host_lease_ms for one in saved.namespaces)
        send = partial(self._admin.backups.import_hosts, lease_ms=max(leases_ms, default=0))
        for at in range(0, len(saved.hosts), limits.BATCH_ITEMS_MAX):
            names = saved.hosts[at : at + limits.BATCH_ITEMS_MAX]
            self.absent_hosts += await self._retried(partial(send, names))

    async def _raise_versions(self, attempt: int) -> None:
        """Raise the versions of every shard, including those that get no entries."""
        cluster_map = await self._admin.backups.cluster_map()
        for shard in cluster_map.slots.counts():
            members = cluster_map.shard_members(shard)
            await self._admin.backups.import_entries(
                members[attempt % len(members)], (), self._manifest.summary.revision + VERSION_GAP
            )

    async def _import(self, entries: list[_Entry], attempt: int) -> None:
        """Send entries to their shards, and remove from the list those that are done."""
        cluster_map = await self._admin.backups.cluster_map()
        by_shard = defaultdict[int, list[_Entry]](list)
        for chunks in entries:
            by_shard[cluster_map.shard_of(chunks[0].entry.slot)].append(chunks)
        try:
            for shard, waiting in by_shard.items():
                members = cluster_map.shard_members(shard)
                while waiting:
                    done = await self._admin.backups.import_entries(
                        members[attempt % len(members)],
                        (chunk for chunks in waiting[:_CALL_ENTRIES] for chunk in chunks),
                        self._manifest.summary.revision + VERSION_GAP,
                    )
                    del waiting[:_CALL_ENTRIES]
                    self.counts.update(
                        stored=done.stored, present=done.present, expired=done.expired
                    )
        finally:
            entries[:] = [chunks for waiting in by_shard.values() for chunks in waiting]

    async def _set_quotas(self, saved: backup_pb2.Catalog) -> None:
        """Set the saved quotas where the cluster has none."""
        current = await self._admin.backups.catalog()
        tenants = {one.principal for one in current.tenants}
        for quota in saved.quotas:
            if quota.tenant in tenants - {one.tenant for one in current.quotas}:
                await self._admin.set_quota(quota.tenant, quota.quota_bytes)
        for (tenant, name), one in _by_name(saved).items():
            if quota_bytes := one.namespace.policy.quota_bytes:
                known = await self._admin.namespace(
                    name, tenant=tenant, consistency=Consistency.LINEARIZABLE
                )
                if not known.policy.quota_bytes:
                    policy = replace(known.policy, quota_bytes=quota_bytes)
                    await self._admin.update(name, policy, tenant=tenant)


def check_compatible(
    saved: backup_pb2.Catalog, current: backup_pb2.Catalog, *, replace_tenants: bool = False
) -> None:
    """Raise `ConflictError` unless a backup can be restored into a cluster."""
    if saved.key_check != current.key_check:
        raise ConflictError(
            f"this cluster has another key_secret than the backup of {saved.cluster}, so no client "
            "could find the restored blocks",
            field="key_secret",
            hint="create the new cluster with `kvorum init --recover-from` or `--key-secret-from`; "
            "for a single host, copy the old cluster.toml into a new state directory",
        )
    if saved.protocol_level > current.protocol_level:
        raise ConflictError(
            f"the backup has protocol level {saved.protocol_level}, but this cluster only "
            f"{current.protocol_level}",
            field="protocol_level",
            hint="upgrade all of its members first",
        )
    exposed = _open(current) & {one.principal for one in saved.tenants} - _open(saved)
    if exposed and not replace_tenants:
        raise ConflictError(
            f"tenant {exposed.pop()} needs a token in the backup, but none in this cluster",
            hint="add --replace-tenants, or run `kvorum tenant remove default` first",
        )
    tenants = {one.principal for one in current.tenants}
    tenants |= {one.principal for one in saved.tenants if _tokens(one)}
    existing = _by_name(current)
    for (tenant, name), one in _by_name(saved).items():
        if tenant not in tenants:
            raise ConflictError(
                f"the backup has no token for tenant {tenant}, which owns namespace {name}",
                hint=f"run `kvorum tenant add {tenant}` first",
            )
        known = existing.get((tenant, name), one).namespace
        if (known.fingerprint, known.policy.tier) != (
            one.namespace.fingerprint,
            one.namespace.policy.tier,
        ):
            raise ConflictError(
                f"namespace {tenant}/{name} exists with another fingerprint or tier",
                hint="delete it, or restore into a new cluster",
            )


def _open(catalog: backup_pb2.Catalog) -> set[str]:
    """Return the tenants that need no token."""
    return {x.principal for x in catalog.tenants if any(t.sha256 == ANONYMOUS for t in x.tokens)}


def _tokens(tenant: membership_pb2.Credential) -> tuple[Token, ...]:
    """Return a tenant's tokens. A restore never opens a cluster to callers without one."""
    tokens = (Token(one.sha256, one.expires_unix_ms) for one in tenant.tokens)
    found = tuple(token for token in tokens if token.sha256 != ANONYMOUS)
    return found if any(not token.expires_ms for token in found) else ()


def _by_name(catalog: backup_pb2.Catalog) -> dict[tuple[str, str], backup_pb2.CatalogNamespace]:
    return {(one.namespace.tenant, one.namespace.name): one for one in catalog.namespaces}


def _renumber(chunks: _Entry, numbers: Mapping[int, int]) -> None:
    """Replace the source's namespace number by the target's."""
    for entry in (chunk.entry for chunk in chunks if chunk.HasField("entry")):
        if entry.namespace not in numbers or entry.slot >= limits.SLOTS:
            raise DamagedBackupError("an entry has an unknown namespace or slot")
        entry.namespace = numbers[entry.namespace]
