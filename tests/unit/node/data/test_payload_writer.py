"""Strong-tier payload from a real bulk connection into a real payload store."""

import asyncio
import errno
import hashlib
import random
from contextlib import asynccontextmanager

import pytest

from kvorum.core.checksum import crc32c
from kvorum.core.errors import (
    ArenaFullError,
    ChecksumError,
    PermissionDeniedError,
    UnavailableError,
)
from kvorum.node.data.payload_writer import receive_payloads
from kvorum.node.ipc.forwarded_put import ForwardedPutResult
from kvorum.node.member.strong.payload import Payload, PayloadId
from kvorum.node.member.strong.store.payload_store import PayloadStore
from kvorum.node.member.strong.store.segments import PayloadDiskError
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.pulls import FileRange, pack_file_pull
from kvorum.wire.frames.writes import pack_put
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.requests.test_strong_put import STORED, strong
from tests.unit.node.bulk.rig import item

VALUES = [random.Random(size).randbytes(size) for size in (9, 2_500_000, 2_000_000, 700)]
STARTS = [(0, sum(map(len, VALUES[:at]))) for at in range(len(VALUES))]
PAYLOADS = [
    Payload(PayloadId(bytes([at]) * 16, 0), 1, 1, bytes(64), False, 1, 1, (len(v),), (crc32c(v),))
    for at, v in enumerate(VALUES)
]
ITEMS, DATA = list(map(item, VALUES)), b"".join(VALUES)


@asynccontextmanager
async def node(directory):
    store = await PayloadStore.open(directory, 64 << 20)
    try:
        async with strong() as (rig, control, client):
            store.write_payloads = lambda request: receive_payloads(
                directory, request, control.forwarder.receivers[request.source]
            )
            yield rig, control, client, store
    finally:
        await store.close()


@pytest.mark.parametrize("wanted", [slice(4), slice(0, 4, 2), slice(1, 4, 2), slice(0)])
async def test_only_the_requested_items_are_written(tmp_path, wanted):
    async with node(tmp_path) as (rig, control, client, store):
        put = asyncio.ensure_future(rig.call(client.put, *ITEMS, payload=DATA))
        number = (await control.store()).number
        if PAYLOADS[wanted]:
            copied = await store.copy_in(number, PAYLOADS[wanted], STARTS[wanted])
            assert not any(await copied.durable)
        control.forwarder.complete(ForwardedPutResult(number, (STORED,) * 4))
        assert await put == [STORED] * 4
        await rig.call(client.round_trip, Opcode.PING)
        assert len(store) == len(VALUES[wanted])
        for payload, value in zip(PAYLOADS[wanted], VALUES[wanted], strict=True):
            header, data = await store.load(payload.id)
            assert (header.digest, data) == (hashlib.sha256(value).digest(), value)


@pytest.mark.parametrize("is_truncated", [False, True])
async def test_a_corrupt_or_truncated_put_stores_nothing(tmp_path, is_truncated):
    """The missing last byte belongs to an item that is not even requested."""
    data = DATA[:-1] if is_truncated else DATA[:20] + bytes(8) + DATA[28:]

    def send():
        client.send(Opcode.PUT, pack_put(ITEMS, "w"), data, count=4, payload_bytes=len(DATA))
        if is_truncated:
            client.close()

    async with node(tmp_path) as (rig, control, client, store):
        sending = asyncio.ensure_future(rig.call(send))
        with pytest.raises(UnavailableError if is_truncated else ChecksumError):
            await store.copy_in((await control.store()).number, PAYLOADS[:2], STARTS[:2])
        await sending
        assert (len(store), store.used_bytes, store.failure) == (0, 0, None)
    assert not list(tmp_path.glob("*.seg"))


@pytest.mark.parametrize(
    ("code", "kind"), [(errno.ENOSPC, ArenaFullError), (errno.EIO, PayloadDiskError)]
)
async def test_only_an_io_error_of_the_data_process_fails_the_store(tmp_path, code, kind):
    async with node(tmp_path) as (_, _, _, store):
        store.write_payloads = lambda _: asyncio.sleep(0, code)
        with pytest.raises(kind):
            await store.copy_in(1, PAYLOADS, STARTS)
        assert (store.used_bytes, store.failure is not None) == (0, code == errno.EIO)


async def test_a_tenant_cannot_pull_files():
    async with strong() as (rig, _, client):
        with pytest.raises(PermissionDeniedError):
            await rig.call(
                client.round_trip,
                Opcode.PULL_FILE,
                pack_file_pull([FileRange(1, 0, 9)]),
                count=1,
            )


async def test_a_cancelled_copy_is_completed_and_counted(tmp_path):
    async with node(tmp_path) as (rig, control, client, store):
        body = pack_put(ITEMS, "w")
        sending = asyncio.ensure_future(rig.call(client.send, Opcode.PUT, body, DATA, count=4))
        number = (await control.store()).number
        copying = asyncio.ensure_future(store.copy_in(number, PAYLOADS, STARTS))
        await asyncio.sleep(0)
        copying.cancel()
        await sending
        await eventually_async(lambda: len(store) == len(PAYLOADS))
        assert store.used_bytes > len(DATA)
