"""Named-value calls: retry rate, failover of reads and watches, and unknown outcomes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import grpc
import grpc.aio
import pytest

from kvorum.client.cluster.hangs import HangDetector
from kvorum.client.config.policy import Consistency
from kvorum.client.config.settings import ClientSettings
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.ops.named import NamedValueOps
from kvorum.client.transport.health import HealthTracker
from kvorum.client.transport.write_ids import WriteIds
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.core.checksum import crc32c
from kvorum.core.errors import (
    DeadlineError,
    InternalError,
    NamespaceNotFoundError,
    OutcomeUnknownError,
    UnavailableError,
)
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import named_pb2
from kvorum.v1.status import abort
from tests.unit.client import virtual

MEMBERS = tuple(
    Member(f"n-{zone}-0", zone, 0, f"127.0.0.1:{port}") for port, zone in enumerate("abc", 1)
)


def named_ops(rpc: Any) -> NamedValueOps:
    rpc.health = HealthTracker(ClientSettings(), ClientStats())
    return NamedValueOps(rpc, HangDetector(rpc, 0.25, lambda _: None))


def test_retries_back_off_when_all_nodes_refuse_connections() -> None:
    attempts = 0

    async def refuse(_request: object, **_: object) -> None:
        nonlocal attempts
        attempts += 1
        nothing = grpc.aio.Metadata()
        raise grpc.aio.AioRpcError(
            grpc.StatusCode.UNAVAILABLE, nothing, nothing, "Connection refused"
        )

    link = SimpleNamespace(strong_named=SimpleNamespace(DeleteNamed=refuse))
    rpc = SimpleNamespace(link=lambda _: link, write_ids=WriteIds(), metadata=())
    cluster_map = ClusterMap("c", 1, MEMBERS, SlotMap.even(1))
    meta = SimpleNamespace(
        map=cluster_map, map_digest=bytes(32), namespace="n", zone="a", strong=True
    )

    async def delete() -> None:
        value_ops = named_ops(rpc)
        await value_ops.delete(cast("ClusterMetadata", meta), "name", 0, time.monotonic() + 10.0)

    with pytest.raises(DeadlineError, match="Connection refused"):
        virtual.run(delete())
    assert 3 * 10 < attempts < 3 * 25


class FakeReadStream:
    """One node's response stream for a read.

    Args:
        what: the value to send with the checksum of `b"right"`, or the exception to raise.
    """

    def __init__(self, what: bytes | BaseException) -> None:
        self._what = what

    async def __aiter__(self) -> AsyncIterator[named_pb2.GetNamedResponse]:
        if not isinstance(self._what, bytes):
            raise self._what
        yield named_pb2.GetNamedResponse(
            version=1, size_bytes=len(self._what), crc32c=crc32c(b"right"), data=self._what
        )

    def cancel(self) -> None:
        """Do nothing."""


@pytest.mark.parametrize("strong", [True, False])
@pytest.mark.parametrize(
    "first", [b"wrong", asyncio.CancelledError()], ids=["damaged", "channel closed"]
)
def test_failed_read_is_retried_at_the_next_replica(
    first: bytes | BaseException, *, strong: bool
) -> None:
    answers = iter([first, b"right"])
    link = SimpleNamespace(
        named=SimpleNamespace(GetNamed=lambda *_, **__: FakeReadStream(next(answers))),
        batches=SimpleNamespace(stream_for=lambda *_: None),
    )
    rpc = SimpleNamespace(link=lambda _: link, write_ids=WriteIds(), metadata=())
    meta = SimpleNamespace(
        map=ClusterMap("c", 1, MEMBERS, SlotMap.even(1)),
        map_digest=bytes(32),
        namespace="n",
        zone="a",
        strong=strong,
        replicas_of=lambda _: MEMBERS,
        without_home=lambda: meta,
    )

    async def read() -> bytes:
        value_ops, end = named_ops(rpc), time.monotonic() + 10.0
        found = await value_ops.get(
            cast("ClusterMetadata", meta), "name", Consistency.LINEARIZABLE, end
        )
        return b"" if found is None else found.value

    assert virtual.run(read()) == b"right"


async def fail_with(error):
    """Raise `error` as a gRPC client receives it."""
    trailing = []

    async def raise_status(code, details):
        raise grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(*trailing), details)

    await abort(SimpleNamespace(abort=raise_status, set_trailing_metadata=trailing.extend), error)


def first_change_after(failures):
    """Return the name that a watch reports if its first attempts await one of `failures` each."""
    failures = iter(failures)

    class Call:
        def __init__(self, *_, **__):
            self._failure = next(failures, None)

        async def __aiter__(self):
            if self._failure is not None:
                await self._failure()
            change = named_pb2.NamedChange(name="name", version=7, size_bytes=1, revision=1)
            yield named_pb2.WatchNamedResponse(changes=[change], revision=1)

        def cancel(self):
            pass

    link = SimpleNamespace(named=SimpleNamespace(WatchNamed=Call))
    rpc = SimpleNamespace(link=lambda _: link, write_ids=WriteIds(), metadata=(), lost_nodes=())
    cluster_map = ClusterMap("c", 1, MEMBERS, SlotMap.even(1))
    meta = SimpleNamespace(map=cluster_map, map_digest=bytes(32), namespace="n", zone="a")
    meta.is_same_cluster = lambda _: True

    async def first_change():
        async with (
            asyncio.timeout(10.0),
            aclosing(named_ops(rpc).watch(meta, "", lambda: None)) as it,
        ):
            return (await anext(it)).name

    return virtual.run(first_change())


@pytest.mark.parametrize("hangs", [False, True], ids=["closed", "hung"])
def test_a_watch_resumes_at_another_replica(hangs):
    async def close():
        await asyncio.sleep(3_600 if hangs else 0)
        raise asyncio.CancelledError

    assert first_change_after([close]) == "name"


def test_a_watch_waits_for_a_lagging_node_that_was_unreachable_before():
    unreachable = partial(fail_with, UnavailableError("starting"))
    not_found = partial(fail_with, NamespaceNotFoundError("not found"))
    assert first_change_after([unreachable] * 30 + [not_found] * 3) == "name"
    with pytest.raises(NamespaceNotFoundError):
        first_change_after([not_found, unreachable] * 30)


def test_a_write_that_ends_in_an_internal_error_has_an_unknown_outcome():
    """The handler may have failed after the commit."""

    async def fail(_request, **_):
        await fail_with(InternalError("handler failed"))

    link = SimpleNamespace(strong_named=SimpleNamespace(DeleteNamed=fail))
    ops = named_ops(SimpleNamespace(link=lambda _: link, write_ids=WriteIds(), metadata=()))
    cluster_map = ClusterMap("c", 1, MEMBERS, SlotMap.even(1))
    meta = SimpleNamespace(
        map=cluster_map, map_digest=bytes(32), namespace="n", zone="a", strong=True
    )
    with pytest.raises(OutcomeUnknownError, match="handler failed"):
        asyncio.run(ops.delete(meta, "name", 0, time.monotonic() + 10.0))
