"""StrongService against non-member callers and invalid staging requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.core.errors import (
    ChecksumError,
    InvalidArgumentError,
    KvorumError,
    TooLargeError,
    UnavailableError,
)
from kvorum.node.member.strong.payload import PayloadId
from kvorum.v1 import common_pb2, strong_pb2
from kvorum.v1.frames import Frame, encode, stage_frames
from kvorum.v1.status import from_detail
from tests.integration.strong.test_real_nodes import block, client_of, holds, retry, stored
from tests.integration.strong.zones import Zones
from tests.unit.node.member.strong.payloads import octets, payload_of

pytestmark = pytest.mark.slow

DATA = octets(1_000)


def opening(**changes: Any) -> strong_pb2.StageRequest:
    payload = payload_of(DATA).to_message()
    for name, value in changes.items():
        payload.ClearField(name)  # type: ignore[arg-type]
        if isinstance(value, list):
            getattr(payload, name).extend(value)
        else:
            setattr(payload, name, value)
    return strong_pb2.StageRequest(open=strong_pb2.StageOpen(payloads=[payload]))


async def refused(zones: Zones, *frames: Frame[strong_pb2.StageRequest]) -> KvorumError:
    """Return the error of a staging at the first zone; nothing of it may be kept."""
    service = zones[0].service

    async def requests() -> Any:
        for frame in frames[1:]:
            yield frame

    with pytest.raises(KvorumError) as caught:
        await service.stage(frames[0], requests(), None)  # type: ignore[arg-type]
    assert (len(zones[0].store), zones[0].store.used_bytes) == (0, 0)
    return caught.value


def data_frame(*, item: int = 0, offset: int = 0, length: int = 0) -> Frame[Any]:
    head = strong_pb2.StageRequest()
    head.chunks.add(item=item, offset=offset, length=length or len(DATA))
    return Frame(head, memoryview(DATA))


BAD: list[tuple[str, Callable[[], list[Frame[Any]]], type[KvorumError]]] = [
    ("no opening", lambda: [data_frame()], InvalidArgumentError),
    ("no payloads", lambda: [Frame(strong_pb2.StageRequest(open=strong_pb2.StageOpen()))],
     InvalidArgumentError),
    ("a short write id", lambda: [Frame(opening(write_id=b"1"))], InvalidArgumentError),
    ("a short key", lambda: [Frame(opening(key=b"1"))], InvalidArgumentError),
    ("a long name", lambda: [Frame(opening(key=b"1" * 513, is_named=True))], InvalidArgumentError),
    ("a part beyond the last", lambda: [Frame(opening(part=1))], InvalidArgumentError),
    ("no deadline", lambda: [Frame(opening(deadline_ms=0))], InvalidArgumentError),
    ("no frames", lambda: [Frame(opening(frame_sizes=[]))], InvalidArgumentError),
    ("too many frames", lambda: [Frame(opening(frame_sizes=[1] * 1_025))], TooLargeError),
    ("a frame without a checksum", lambda: [Frame(opening(frame_crc32c=[1]))],
     InvalidArgumentError),
    ("too many bytes", lambda: [Frame(opening(frame_sizes=[1 << 26, 1], frame_crc32c=[1, 2]))],
     InvalidArgumentError),
    ("another length", lambda: [Frame(opening()), data_frame(length=5)], InvalidArgumentError),
    ("a payload that was not announced", lambda: [Frame(opening()), data_frame(item=1)],
     InvalidArgumentError),
    ("an end of none", lambda: [Frame(opening()), Frame(strong_pb2.StageRequest(
        ends=[strong_pb2.StageEnd(item=3, digest=bytes(32))]))], InvalidArgumentError),
    ("a short digest", lambda: [Frame(opening()), Frame(strong_pb2.StageRequest(
        ends=[strong_pb2.StageEnd(digest=b"1")]))], InvalidArgumentError),
]  # fmt: skip


@pytest.mark.smoke
@pytest.mark.parametrize(("frames", "kind"), [row[1:] for row in BAD], ids=[r[0] for r in BAD])
def test_invalid_staging_request_is_refused(
    tmp_path: Path, frames: Callable[[], list[Frame[Any]]], kind: type[KvorumError]
) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path, 1) as zones:
            error = await refused(zones, *frames())
            assert isinstance(error, kind)
            assert error.field

    asyncio.run(asyncio.wait_for(scenario(), 60.0))


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("frames", "kind"),
    [
        (lambda: [Frame(opening())], UnavailableError),
        (lambda: [Frame(opening()), data_frame()], UnavailableError),
        (lambda: [Frame(opening()), data_frame(offset=7)], InvalidArgumentError),
        (lambda: [Frame(opening(frame_crc32c=[1, 2])), data_frame()], ChecksumError),
    ],
    ids=["no bytes", "no end", "a gap", "wrong bytes"],
)
def test_failed_payload_is_reported_in_its_result_and_not_kept(
    tmp_path: Path, frames: Callable[[], list[Frame[Any]]], kind: type[KvorumError]
) -> None:
    async def scenario() -> None:
        async with Zones(tmp_path, 1) as zones:
            first, *others = frames()

            async def requests() -> Any:
                for frame in others:
                    yield frame

            answer = await zones[0].service.stage(first, requests(), None)  # type: ignore[arg-type]
            (result,) = answer.results
            assert not result.durable
            assert isinstance(from_detail(result.error), kind)
            assert zones[0].store.used_bytes == 0
            assert zones[0].store.find(PayloadId(bytes([1]) * 16, 0)) is None

    asyncio.run(asyncio.wait_for(scenario(), 60.0))


def test_staging_requires_the_peer_token_and_one_zone_is_its_own_quorum(tmp_path: Path) -> None:
    settings = LocalSettings(zones=1, memory_bytes=64 << 20, directory=tmp_path, drain_s=0.0)
    with LocalCluster(settings) as cluster:
        with client_of(cluster) as client:
            assert stored(client, 1, block(1)).zones == (cluster.members[0].zone,)
            retry(lambda: holds(client, 1, block(1)), "read")

        async def stage() -> Any:  # a status
            async with grpc.aio.insecure_channel(cluster.endpoints[0]) as channel:
                call = stage_frames(channel)(timeout=30.0)
                context = common_pb2.RequestContext(protocol_version=1)
                request = opening()
                request.open.context.CopyFrom(context)
                try:
                    await call.write(encode(Frame(request)))
                    await call.read()
                except grpc.aio.AioRpcError as error:
                    return error.code()
            return grpc.StatusCode.OK

        code = asyncio.run(stage())
    assert code in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)
