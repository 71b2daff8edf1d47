"""ForwardedPuts: stores the bytes staged at the time of forwarding, and reports every outcome."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from kvorum.core import limits
from kvorum.core.errors import (
    InternalError,
    KvorumError,
    OutcomeUnknownError,
    QuotaError,
    UnavailableError,
)
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.ipc.forwarded_put import ForwardedPut, ForwardedPutResult
from kvorum.node.member.service.strong_blocks import ForwardedPuts
from kvorum.node.runtime.driver import EngineClient
from kvorum.v1 import cache_pb2, common_pb2
from kvorum.v1.frames import Frame
from kvorum.wire.frames.writes import OVERWRITE, REFUSED, PutItem, PutResult

SPACE = NamespaceId("tenant", "strong")


class FakeDataProcess:
    """Stands in for the data process."""

    def __init__(self) -> None:
        self.reported: asyncio.Queue[ForwardedPutResult] = asyncio.Queue()
        self.post = self.reported.put_nowait


def forwarded_put(*sizes: int, left_ms: int = 60_000) -> ForwardedPut:
    items, at = [], 0
    for index, size in enumerate(sizes):
        key = bytes([index]) * limits.KEY_BYTES
        crc = struct.pack("<I", index)
        items.append(PutItem(key, bytes(64), index, 3, 0, 1, (size,), crc, offset=at, size=size))
        at += size
    return ForwardedPut(5, 1, SPACE, b"d" * 64, "w", OVERWRITE, tuple(items), left_ms)


async def test_forwarded_put_stores_a_snapshot_of_the_staging_area() -> None:
    area, posted = bytearray(b"ab" * limits.FRAME_BYTES), FakeDataProcess()
    whole = bytes(area)
    got: dict[int, bytes] = {}

    async def store(
        namespace: NamespaceId,
        opening: cache_pb2.PutOpen,
        frames: AsyncIterator[Frame[cache_pb2.PutRequest]],
        left_s: float,
    ) -> cache_pb2.PutResponse:
        assert (namespace, opening.namespace.name, opening.writer, left_s) == (
            SPACE, "strong", "w", 60.0,
        )  # fmt: skip
        assert [list(item.frame_crc32c) for item in opening.items] == [[0], [1]]
        area[:] = bytes(len(area))  # the client keeps writing
        async for frame in frames:
            assert frame.payload.nbytes <= limits.FRAME_BYTES
            at = 0
            for chunk in frame.head.chunks:
                before = got.get(chunk.item, b"")
                assert chunk.offset == len(before)
                got[chunk.item] = before + bytes(frame.payload[at : at + chunk.length])
                at += chunk.length
        result = cache_pb2.PutResult(
            outcome=cache_pb2.PUT_OUTCOME_STORED,
            tier=common_pb2.TIER_STRONG,
            group=9,
            zones=["a", "b"],
            replicas=3,
        )
        return cache_pb2.PutResponse(results=[result, result])

    stores = ForwardedPuts(cast("EngineClient", posted), lambda _: memoryview(area), store)
    stores.start(forwarded_put(1_001, limits.FRAME_BYTES + 7))
    reported = await posted.reported.get()
    assert reported == ForwardedPutResult(5, (PutResult(1, None, 2, 9, ("a", "b"), 3),) * 2)
    assert got == {0: whole[:1_001], 1: whole[1_001:][: limits.FRAME_BYTES + 7]}


@pytest.mark.parametrize(
    ("end", "kind"),
    [
        (QuotaError("full"), QuotaError),
        (ValueError("a defect"), OutcomeUnknownError),
        (None, OutcomeUnknownError),
    ],
)
async def test_failure_or_timeout_of_a_forwarded_put_is_reported_per_item(
    end: Exception | None, kind: type[KvorumError]
) -> None:
    """A refusal is definite; an unexpected exception or a timeout may follow the commit."""
    posted = FakeDataProcess()

    async def store(*_: Any) -> cache_pb2.PutResponse:
        if end is None:
            await asyncio.Event().wait()
        raise cast("Exception", end)

    area = memoryview(bytes(10))
    stores = ForwardedPuts(cast("EngineClient", posted), lambda _: area, store)
    stores.start(forwarded_put(4, 6, left_ms=60_000 if end else 1))
    reported = await posted.reported.get()
    assert [result.outcome for result in reported.results] == [REFUSED] * 2
    assert {type(result.error) for result in reported.results} == {kind}


@pytest.mark.parametrize("end", [InternalError("it never came"), OSError(12, "no memory")])
async def test_unmappable_staging_area_refuses_the_put_without_raising(
    end: Exception,
) -> None:
    """The IPC client treats any exception as the end of the data process, and stops the node."""

    def find(_: int) -> memoryview:
        raise end

    posted = FakeDataProcess()
    ForwardedPuts(cast("EngineClient", posted), find, cast("Any", None)).start(forwarded_put(4, 6))
    reported = await posted.reported.get()
    assert [type(result.error) for result in reported.results] == [UnavailableError] * 2
