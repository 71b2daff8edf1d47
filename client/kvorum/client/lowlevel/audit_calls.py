"""Sends an engine's audit reports to the control group, and follows its namespace's ledger.

These calls count in neither the client's node health nor its request metrics.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import time
from collections.abc import Collection, Sequence
from typing import Final

from kvorum.client.api.sync import Client
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.core.audit.generation import NO_GENERATION, Generation
from kvorum.core.audit.ledger import MATCHES_MAX, Ledger, Report
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    NamespaceNotFoundError,
)
from kvorum.placement.topology import Member
from kvorum.v1 import audit_pb2
from kvorum.v1.audit_messages import ledger_of, report_message
from kvorum.v1.context import request_context

WAIT_S: Final = 30.0
"""Length of a long poll."""
REPORT_S: Final = 4.0
"""Timeout of a report at one member, which covers an election."""
READ_S: Final = 2.0
"""Timeout of a read at one member, in addition to its wait."""
SHARE_S: Final = 0.25
"""Timeout of an exchange of matches, for which a lookup waits."""

_CONTROL_SHARD: Final = 0
_VERSION_BITS: Final = 64


class AuditCalls:
    """The audit calls of a client's namespace. Run them on that client's loop.

    Each call tries every member of the control group once. The versions that one instance returns
    never decrease, even if a replica is behind or the cluster is rebuilt.

    Attributes:
        resets: grows when a `watch` shows that the namespace has lost all its blocks: it was
            invalidated or deleted, or the cluster was rebuilt.
    """

    def __init__(self, client: Client) -> None:
        self._client = client.core
        self._rpc = client.core.operations.rpc
        self._meta: ClusterMetadata | None = None
        self._members: list[Member] = []  # in the order in which they are tried
        self._started_s = time.monotonic()
        self._rebuilds = 0
        self._version = 0
        self._ledger = Ledger()
        self._generation = NO_GENERATION
        self._is_deleted = False
        self.resets = 0

    async def report(self, report: Report) -> tuple[int, Ledger]:
        """Send a report, and return the version and the ledger after it.

        Raises:
            KvorumError: no member confirmed the report. It may be sent again.
        """
        meta = await self._metadata()
        request = audit_pb2.ReportAuditRequest(
            context=request_context(meta.map_digest),
            namespace=meta.namespace,
            known_version=self._version,
            report=report_message(report),
        )
        errors = []
        for member in tuple(self._members):
            try:
                method = self._rpc.link(member).audit.ReportAudit
                response = await self._rpc.unary_untracked(member.name, method, request, REPORT_S)
            except InvalidArgumentError:
                raise
            except KvorumError as error:
                errors.append(error)
                self._try_last(member)
            else:
                self._accept(meta, response)
                return self._latest()
        raise self._failure(errors)

    async def watch(self, known_version: int | None) -> tuple[int, Ledger]:
        """Return the version and the ledger; wait up to `WAIT_S` for one after `known_version`.

        It needs no quorum. A cluster without the service has an empty ledger of version 0.

        Raises:
            KvorumError: no member responded, or the namespace does not exist.
        """
        try:
            await self._watch(await self._metadata(), known_version)
        except NamespaceNotFoundError:
            if self._generation != NO_GENERATION and not self._is_deleted:
                self._is_deleted = True
                self.resets += 1
            raise
        return self._latest()

    async def _watch(self, meta: ClusterMetadata, known_version: int | None) -> None:
        if known_version is None or self._latest()[0] > known_version:
            await self._read(meta, ends_s=0.0)
            return
        ends_s = time.monotonic() + WAIT_S
        while self._latest()[0] <= known_version and time.monotonic() < ends_s:
            await self._read(meta, ends_s)

    async def share_matches(
        self, matched: Sequence[int], writers: Collection[int], unknown: Sequence[int]
    ) -> set[int]:
        """Send matches of some faulty writers to all members; return the `unknown` that any has.

        A member that fails, or lacks this call, has none. Blocks beyond `MATCHES_MAX` are ignored.

        Raises:
            KvorumError: the client has no connection to the cluster.
        """
        meta = await self._metadata()
        request = audit_pb2.ShareMatchesRequest(
            context=request_context(meta.map_digest),
            namespace=meta.namespace,
            matched=matched[:MATCHES_MAX],
            unknown=unknown[:MATCHES_MAX],
            writers=writers,
            running_ms=int((time.monotonic() - self._started_s) * 1000),
        )
        known: set[int] = set()

        async def share(member: Member) -> None:
            with contextlib.suppress(KvorumError):
                method = self._rpc.link(member).audit.ShareMatches
                response = await self._rpc.unary_untracked(member.name, method, request, SHARE_S)
                known.update(response.matched)

        await asyncio.gather(*map(share, self._members))
        return known

    async def _read(self, meta: ClusterMetadata, ends_s: float) -> None:
        """Read the ledger from the first current replica, or else from all that respond.

        It waits until `ends_s`, in monotonic time, for a version that this instance has not seen.
        """
        members = tuple(self._members)
        request = audit_pb2.WatchAuditRequest(
            context=request_context(meta.map_digest),
            namespace=meta.namespace,
            known_version=self._version,
            known_created=self._generation.created,
            known_generation=self._generation.number,
        )
        errors = []
        for member in members:
            left_s = max(ends_s - time.monotonic(), 0.0)
            request.wait_ms = math.ceil(left_s * 1000)
            try:
                method = self._rpc.link(member).audit.WatchAudit
                response = await self._rpc.unary_untracked(
                    member.name, method, request, left_s + READ_S
                )
            except KvorumError as error:
                errors.append(error)
            else:
                self._accept(meta, response)
                self._follow(meta, Generation(response.created, response.generation))
                if not response.may_be_stale:
                    return
                ends_s = 0.0
            self._try_last(member)
        if len(errors) == len(members):
            raise self._failure(errors)

    async def _metadata(self) -> ClusterMetadata:
        """Return the client's metadata, and follow its changes of members and of the cluster."""
        meta, _ = await self._client.use().begin()
        if self._meta is not None and not meta.is_same_cluster(self._meta):
            self._rebuilds += 1
            self._version, self._ledger = 0, Ledger()
            self._generation = NO_GENERATION
            self.resets += 1
        self._meta = meta
        members = [member for member in meta.map.members if member.shard == _CONTROL_SHARD]
        if set(members) != set(self._members):
            random.shuffle(members)  # spreads load
            self._members = members
        return meta

    def _try_last(self, member: Member) -> None:
        self._members.sort(key=lambda other: other == member)

    def _accept(
        self,
        meta: ClusterMetadata,
        response: audit_pb2.ReportAuditResponse | audit_pb2.WatchAuditResponse,
    ) -> None:
        is_same_cluster = self._meta is not None and meta.is_same_cluster(self._meta)
        if is_same_cluster and response.version > self._version:
            self._version, self._ledger = response.version, ledger_of(response.ledger)

    def _follow(self, meta: ClusterMetadata, generation: Generation) -> None:
        is_same_cluster = self._meta is not None and meta.is_same_cluster(self._meta)
        if not is_same_cluster or generation <= self._generation:
            return
        is_counted = self._is_deleted and generation.number == 1  # at the deletion
        if self._generation != NO_GENERATION and not is_counted:
            self.resets += 1
        self._generation = generation
        self._is_deleted = False

    def _latest(self) -> tuple[int, Ledger]:
        return self._rebuilds << _VERSION_BITS | self._version, self._ledger

    def _failure(self, errors: Sequence[KvorumError]) -> KvorumError:
        """Return the most telling error, and refresh the metadata if it shows that to be stale."""
        missing = [error for error in errors if isinstance(error, NamespaceNotFoundError)]
        failure = (missing or errors)[0]
        self._rpc.on_error(failure)
        return failure
