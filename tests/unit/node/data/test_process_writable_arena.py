"""Who gets an arena that can be written, and what its descriptor still does not allow."""

import fcntl
import os
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from kvorum.core.checksum import FrameSums, crc32c
from kvorum.node.bulk.requests import staging
from kvorum.node.data.process import DataProcess
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.system.files import punch_hole
from kvorum.system.memory import memfd
from kvorum.wire.frames.header import NODE_CHECKSUMS
from kvorum.wire.frames.session import ARENA_HEAD_BYTES
from tests.integration.support.stray_writes import flip
from tests.unit.node.bulk.requests.test_staging import committed, staged
from tests.unit.node.bulk.rig import MIB, item, map_arena, map_file, running, wanted
from tests.unit.node.data.test_arena_replacement import mapped
from tests.unit.node.data.test_process import process_of
from tests.unit.node.fake_node import SPACE, Time


@asynccontextmanager
async def writable(**settings):
    """Yield a node whose arena is sealed as a host node's, and a local client."""
    async with running(4 * MIB, **settings) as rig:
        assert rig.fake_node.arena.seal(writable=True)
        yield rig, await rig.client("unix")


@pytest.mark.parametrize(
    ("changes", "is_writable"),
    [
        ({}, True),
        ({"writable_arena": False}, False),
        ({"share_arena_across_tenants": True}, False),
        ({"is_host": False}, False),
        ({"is_host": False, "is_edge": True}, False),
    ],
)
def test_only_a_host_node_that_never_shares_across_tenants_omits_the_seal(
    tmp_path, changes, is_writable
):
    settings = replace(process_of(tmp_path, is_host=True)._settings, bulk=True, writable_arena=True)
    arena = Arena(4 * MIB)
    DataProcess(replace(settings, **changes), arena, Clock(Time()))
    assert is_writable != bool(memfd.get_seals(arena.file) & memfd.SEAL_FUTURE_WRITE)


async def test_several_tenants_get_no_descriptor():
    async with writable(tenants=(SPACE.tenant, "other")) as (_, client):
        assert client.files == ()


async def test_the_first_tenant_cannot_write_to_the_blocks_of_a_second():
    async with mapped() as site:
        kept, data, _ = await site.put(site.first)
        new = await site.add_tenant()
        await site.switch()
        secret, secret_data, _ = await site.put(new)
        assert secret_data not in bytes(site.mapping)
        old = map_file(site.first.files[0], ARENA_HEAD_BYTES + 4 * MIB, writable=True)
        old[:] = bytes(len(old))
        first = await site.rig.client("unix")
        assert first.files == ()
        assert (await site.get(first, kept), await site.get(new, secret)) == (data, secret_data)


async def test_a_client_can_neither_resize_nor_seal_the_arena_nor_write_to_the_board():
    async with writable() as (_, client):
        arena, board = client.files
        assert fcntl.fcntl(arena, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDWR
        for size in (0, 8 * MIB):
            with pytest.raises(PermissionError):
                os.ftruncate(arena, size)
        with pytest.raises(PermissionError):
            memfd.add_seals(arena, memfd.SEAL_FUTURE_WRITE)
        reopened = os.open(f"/proc/self/fd/{board}", os.O_RDWR)
        with pytest.raises(PermissionError):
            map_file(reopened, 4, writable=True)
        os.close(reopened)


async def test_a_hole_reads_as_a_corrupt_block_and_takes_new_ones():
    async with writable() as (rig, client):
        for has_hole in (True, False):
            data = os.urandom(100_000)
            one = item(data)
            await rig.call(client.put, one, payload=data)
            assert not has_hole or punch_hole(client.files[0], 0, 4 * MIB)
            ((part, received),) = await rig.call(client.get, wanted(one))
            assert received == (bytes(len(data)) if has_hole else data)
            assert part.frame_crc32c == one.frame_crc32c


@pytest.mark.parametrize("size", [1_000, staging.INLINE_BYTES + 1])
async def test_a_write_during_a_commit_does_not_get_a_valid_checksum(monkeypatch, size):
    """Method: write between the copy and the checksum of its target, as a race can."""

    def copy(sums, sources, targets):
        targets[0][:] = sources[0]
        flip(mapping, bytes(mapping).index(data[:64]))
        sums.update(*targets)

    async with writable() as (rig, client):
        data, mapping = os.urandom(size), map_arena(client.files[0], 4 * MIB)
        (await rig.call(staged, client, size))[:] = data
        one = item(data, frame_crc32c=bytes(4))
        monkeypatch.setattr(FrameSums, "copy", copy)
        await rig.call(committed, client, one, flags=NODE_CHECKSUMS)
        ((part, received),) = await rig.call(client.get, wanted(one))
        assert received != data
        assert part.frame_crc32c == crc32c(data).to_bytes(4, "little")
