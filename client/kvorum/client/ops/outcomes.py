"""Finds out what became of a strong-tier write whose response was lost."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable

from kvorum.client.cluster.hangs import HangDetector
from kvorum.client.ops.planner.budgets import share_deadline
from kvorum.client.transport.grpc_blocks import put_results
from kvorum.client.transport.rpc import RpcClient, namespace_ref
from kvorum.client.transport.write_ids import WriteAttempt
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.v1 import cache_pb2
from kvorum.v1.context import request_context
from kvorum.wire.frames.writes import REFUSED, PutResult


class OutcomeResolver:
    """Sends `ResolveWrite` to each member of the shard in turn."""

    def __init__(self, rpc: RpcClient, hangs: HangDetector) -> None:
        self._rpc = rpc
        self._hangs = hangs

    async def resolve(
        self,
        meta: ClusterMetadata,
        attempt: WriteAttempt,
        items: Iterable[int],
        *,
        named: bool = False,
    ) -> dict[int, PutResult]:
        """Return the results of those items whose outcome could be determined.

        A refused item was not applied and never will be, so it is safe to send it again.
        """
        sent = {item: attempt.requests[item] for item in items if item in attempt.requests}
        found: dict[int, PutResult] = {}
        for write_id in {write_id for write_id, _ in sent.values()}:
            request = cache_pb2.ResolveWriteRequest(
                context=request_context(meta.map_digest),
                namespace=namespace_ref(meta.namespace, meta.fingerprint_digest),
                write_id=str(write_id),
                named=named,
            )
            if (results := await self._call(meta, attempt, request)) is None:
                break
            lost = UnavailableError(f"{attempt.member.name} did not complete the write")
            for item, (own_id, at) in sent.items():
                if own_id == write_id:
                    found[item] = results[at] if at < len(results) else PutResult(REFUSED, lost)
        return found

    async def _call(
        self, meta: ClusterMetadata, attempt: WriteAttempt, request: cache_pb2.ResolveWriteRequest
    ) -> list[PutResult] | None:
        shard = meta.map.nearest(meta.map.shard_members(attempt.member.shard), meta.zone)
        members = self._hangs.hung_last(sorted(shard, key=lambda one: one == attempt.member))
        for position, member in enumerate(members):
            now = time.monotonic()
            timeout_s = share_deadline(attempt.deadline, len(members) - position, now) - now
            if timeout_s <= 0:
                break
            with contextlib.suppress(KvorumError):
                async with self._hangs.watch(member, members):
                    method = self._rpc.link(member).cache.ResolveWrite
                    response = await self._rpc.unary(member, method, request, timeout_s)
                return put_results(response, len(response.results), member.name)
        return None
