"""Takes a backup: the catalog and the control state, then each shard's entries in pages."""

from __future__ import annotations

import asyncio
import contextlib
import time
from datetime import UTC, datetime
from typing import Final

from kvorum.client import AsyncAdmin
from kvorum.client.admin.failover import CONTROL_SHARD
from kvorum.core import limits
from kvorum.core.errors import UnavailableError
from kvorum.core.pacing.rate_limiter import RateLimiter
from kvorum.placement.topology import ClusterMap, Member
from kvorum.tools.backup.format import (
    CATALOG,
    CONTROL,
    MISSING_LISTED_MAX,
    File,
    Manifest,
    Summary,
    Survivor,
    encode_page,
    write_file,
    write_manifest,
)
from kvorum.tools.backup.retry import retried
from kvorum.tools.backup.storage import OccupiedError, Storage
from kvorum.v1 import backup_pb2, common_pb2

_ALL_SLOTS: Final = (1 << limits.SLOTS) - 1


class BackupRun:
    """One backup.

    Args:
        admin: connected with the admin token.
        storage: must be empty.
        zone: the zone whose replicas to prefer.
        bytes_per_s: the rate limit.
        retry_s: how long to retry a step that fails.
        from_survivors: read the most advanced replica of each shard, without a quorum.
    """

    def __init__(
        self,
        admin: AsyncAdmin,
        storage: Storage,
        *,
        zone: str | None,
        bytes_per_s: float,
        retry_s: float,
        from_survivors: bool,
    ) -> None:
        self._admin = admin
        self._storage = storage
        self._zone = zone
        self._limiter = RateLimiter(bytes_per_s)
        self._retry_s = retry_s
        self._summary = Summary(
            cluster="", started_at=_iso(time.time()), from_survivors=from_survivors
        )
        self._catalog = backup_pb2.Catalog()
        self._pages: list[File] = []
        self._written: list[str] = []
        self._remaining = _ALL_SLOTS

    def discard(self) -> None:
        """Delete the files of a run that has failed."""
        if self._written:  # otherwise the directory may be another run's
            self._storage.delete(self._written)

    async def run(self) -> Summary:
        """Write the backup. On failure, what was written stays incomplete."""
        if not await asyncio.to_thread(self._storage.is_empty):
            raise OccupiedError
        summary, cluster_map = self._summary, await self._admin.backups.cluster_map()
        survivors = await self._survivors(cluster_map) if summary.from_survivors else None
        self._catalog = catalog = await self._read_catalog(survivors)
        summary.cluster, summary.tenants = catalog.cluster, len(catalog.tenants)
        summary.namespaces = len(catalog.namespaces)
        catalog_file = await self._write_file(CATALOG, catalog.SerializeToString())
        control_file = None
        if (control := await self._read_control(cluster_map, survivors)) is not None:
            control_file = await self._write_file(CONTROL, control.SerializeToString())
            summary.has_control = True
        if survivors is None:
            while self._remaining:
                await retried(lambda _: self._export_owners(), self._retry_s)
        else:
            await self._export_survivors(cluster_map, survivors)
        summary.finished_at = _iso(time.time())
        manifest = Manifest(summary, catalog_file, self._pages, control_file)
        self._written.clear()  # the manifest may be written even if this fails
        await asyncio.to_thread(write_manifest, self._storage, manifest)
        return summary

    async def _write_file(self, name: str, data: bytes) -> File:
        file = await asyncio.to_thread(write_file, self._storage, name, data)
        self._written.append(name)
        return file

    async def _survivors(self, cluster_map: ClusterMap) -> list[Member]:
        """Return the members that respond, the most advanced in their shard's log first."""
        applied = {
            node.info.name: replica.applied_index
            for node in await self._admin.status()
            for replica in node.groups
            if replica.group == f"shard-{node.info.shard}"
        }
        if not applied:
            await self._admin.backups.catalog()  # raises the reason, such as a wrong token
        members = [member for member in cluster_map.members if member.name in applied]
        return sorted(members, key=lambda member: -applied[member.name])

    async def _read_catalog(self, survivors: list[Member] | None) -> backup_pb2.Catalog:
        backups = self._admin.backups
        if survivors is None:
            try:
                return await retried(lambda _: backups.catalog(), self._retry_s)
            except UnavailableError as error:
                hint = "if a majority of zones is lost for good, pass --from-survivors"
                raise UnavailableError(error.message, hint=hint) from error
        copies = []
        for member in survivors:
            with contextlib.suppress(UnavailableError):
                copies.append(await backups.catalog(member))
        if not copies:
            raise UnavailableError(
                "no surviving node has a copy of the namespaces", hint="start a member of shard 0"
            )
        return max(copies, key=lambda catalog: catalog.revision)

    async def _read_control(
        self, cluster_map: ClusterMap, survivors: list[Member] | None
    ) -> backup_pb2.ControlPage | None:
        """Return None if no replica of the control group has survived."""
        backups = self._admin.backups
        if survivors is None:
            members = cluster_map.nearest(cluster_map.shard_members(CONTROL_SHARD), self._zone)
            records = await retried(
                lambda attempt: backups.export_control(
                    members[attempt % len(members)], local=False
                ),
                self._retry_s,
            )
            return backup_pb2.ControlPage(records=records)
        for member in survivors:
            if member.shard == CONTROL_SHARD:
                with contextlib.suppress(UnavailableError):
                    records = await backups.export_control(member, local=True)
                    return backup_pb2.ControlPage(records=records)
        return None

    async def _export_owners(self) -> None:
        """Export the remaining slots from their owners, except those that move meanwhile."""
        before, cluster_map = self._remaining, await self._admin.backups.cluster_map()
        for shard, slots in _slots_by_shard(cluster_map).items():
            members = cluster_map.nearest(cluster_map.shard_members(shard), self._zone)
            await self._export(members, slots)
        if self._remaining == before:
            raise UnavailableError(f"{before.bit_count()} slots are between two shards")

    async def _export_survivors(self, cluster_map: ClusterMap, survivors: list[Member]) -> None:
        first_survivor = {member.shard: member for member in reversed(survivors)}
        owned_slots, exported = _slots_by_shard(cluster_map), dict[int, Survivor]()
        all_slots = -1  # as a bit mask
        # The second pass finds the slots that were migrating when the other zones were lost.
        for is_by_map in (True, False):
            for shard, member in sorted(first_survivor.items()):
                slots = owned_slots.get(shard, 0) if is_by_map else all_slots
                end = await self._export((member,), slots)
                if end is not None and any(end.slots):
                    current_at = _iso(end.current_unix_ms / 1000) if end.current_unix_ms else None
                    exported[shard] = Survivor(shard, member.name, current_at)
        self._summary.survivors = list(exported.values())
        self._summary.lost_slots = self._remaining.bit_count()

    async def _export(self, members: tuple[Member, ...], slots: int) -> backup_pb2.ExportEnd | None:
        """Export the remaining ones of `slots` from a shard; return the end of its last page."""
        if not slots & self._remaining:
            return None
        request = backup_pb2.ExportEntriesRequest(
            local=self._summary.from_survivors,
            slots=(slots & self._remaining).to_bytes(limits.SLOTS // 8, "little"),
        )
        for one in self._catalog.namespaces:
            if one.namespace.policy.tier == common_pb2.TIER_STRONG:
                wanted = request.namespaces.add(number=one.number, generation=one.generation)
                wanted.namespace.policy.CopyFrom(one.namespace.policy)
        order = list(members)

        async def read_page(attempt: int) -> list[backup_pb2.ExportEntriesResponse]:
            if attempt:
                order.append(order.pop(0))
            return await self._admin.backups.export_page(order[0], request)

        while True:
            page = await retried(read_page, self._retry_s)
            await self._write(page)
            end = page[-1].end
            self._summary.revision = max(self._summary.revision, end.revision)
            if not end.HasField("cursor"):
                self._remaining &= ~int.from_bytes(end.slots, "little")
                return end
            request.slots = end.slots
            request.cursor.CopyFrom(end.cursor)

    async def _write(self, page: list[backup_pb2.ExportEntriesResponse]) -> None:
        summary = self._summary
        for response in page:
            entry = response.chunk.entry
            summary.size_bytes += len(response.chunk.data)
            if response.HasField("missing"):
                summary.missing += 1
                if len(summary.missing_entries) < MISSING_LISTED_MAX:
                    summary.missing_entries.append(self._describe(response.missing))
            elif entry.part + 1 == entry.parts:
                summary.named_values += entry.is_named
                summary.blocks += not entry.is_named
        data = encode_page(response.chunk for response in page if response.HasField("chunk"))
        if data:
            name = f"page-{len(self._pages):06d}.pb"
            self._pages.append(await self._write_file(name, data))
            await asyncio.sleep(self._limiter.reserve(len(data), time.monotonic()))

    def _describe(self, entry: backup_pb2.Entry) -> str:
        (owner,) = (x.namespace for x in self._catalog.namespaces if x.number == entry.namespace)
        what = (
            f"value {entry.key.decode()!r}" if entry.is_named else f"block {entry.key.hex()[:16]}"
        )
        return f"{what} of {owner.tenant}/{owner.name}"


def _slots_by_shard(cluster_map: ClusterMap) -> dict[int, int]:
    """Return each owner's slots as a bit set."""
    found: dict[int, int] = {}
    first = 0
    for run in cluster_map.slots.runs():
        found[run.shard] = found.get(run.shard, 0) | ((1 << run.count) - 1) << first
        first += run.count
    return found


def _iso(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
