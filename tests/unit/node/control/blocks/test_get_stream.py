"""GetStream against the real engine: packing, ranges, corruption, and grants that always end."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest

from kvorum.core.errors import InvalidArgumentError, OverloadedError
from kvorum.node.control.blocks.get_stream import GetStream
from kvorum.node.control.blocks.put_stream import PutStream
from kvorum.node.engine.events.base import Miss
from kvorum.node.engine.events.blocks import Stat
from kvorum.node.engine.events.tiers import BeginPromote, CommitPromote, NewCopy, SetCold
from kvorum.node.ipc.messages import PromoteCold
from kvorum.v1 import cache_pb2
from kvorum.v1.frames import Frame, decode_get_response, encode
from tests.unit.node.fake_node import (
    MIB,
    OPAQUE,
    SPACE,
    FakeNode,
    fake_node,
    item,
    opening,
    put_frame,
    take,
)

DATA = random.Random(7).randbytes(3 * MIB)


async def stored(made: FakeNode, *items: cache_pb2.PutItem, payload: bytes) -> None:
    """Store items whose bytes are `payload`, one after the other."""
    stream = PutStream(made.async_driver, SPACE, opening(*items), [True] * len(items))
    start = 0
    for index, one in enumerate(items):
        size = sum(one.frame_sizes)
        for offset in range(0, size, MIB):
            length = min(MIB, size - offset)
            at = start + offset
            await take(
                stream, put_frame((index, offset, length), payload=payload[at : at + length])
            )
        start += size
    stream.abort()


class Reader:
    """Receives frames as gRPC would: each is encoded before the next one is built."""

    def __init__(self, fail_after: int = 1 << 30) -> None:
        self.frames: list[Frame[cache_pb2.GetResponse]] = []
        self._fail_after = fail_after

    async def send(self, frame: Frame[cache_pb2.GetResponse]) -> None:
        if len(self.frames) >= self._fail_after:
            raise ConnectionError
        self.frames.append(decode_get_response(encode(frame)))

    def items(self) -> dict[int, tuple[int, bytes]]:
        """Miss reason and bytes of every item, put together from its chunks."""
        out: dict[int, tuple[int, bytes]] = {}
        for frame in self.frames:
            at = 0
            for chunk in frame.head.chunks:
                miss, data = out.get(chunk.item, (0, b""))
                assert chunk.offset == len(data)
                assert chunk.HasField("header") == (chunk.item not in out)
                data += frame.payload[at : at + chunk.length]
                out[chunk.item] = (miss or chunk.header.miss, data)
                at += chunk.length
            assert at == frame.payload.nbytes
        return out


async def read(
    made: FakeNode,
    reader: Reader,
    items: Sequence[cache_pb2.GetItem],
    owned: Sequence[bool] | None = None,
    *,
    lease_broken: bool = False,
) -> dict[int, tuple[int, bytes]]:
    stream = GetStream(
        made.async_driver, SPACE, OPAQUE.digest(), reader.send, lease_broken=lease_broken
    )
    await stream.run(items, owned or [True] * len(items))
    return reader.items()


def whole(one: cache_pb2.PutItem) -> cache_pb2.GetItem:
    return cache_pb2.GetItem(block=one.block)


async def test_small_items_share_frames() -> None:
    """Goal: 300 items of 10,000 bytes travel in as few frames as their bytes need."""
    made = fake_node()
    items = [item(DATA[i * 10_000 : (i + 1) * 10_000]) for i in range(300)]
    await stored(made, *items, payload=DATA)
    reader = Reader()
    got = await read(made, reader, [whole(one) for one in items])
    assert b"".join(data for _, data in got.values()) == DATA[: 300 * 10_000]
    assert [f.payload.nbytes for f in reader.frames] == [MIB, MIB, 3_000_000 - 2 * MIB]
    assert made.open_grants == 0


async def test_large_item_is_split_and_its_tail_shares_a_frame() -> None:
    made = fake_node(memory=16 * MIB)
    large, small = item(DATA[: 2 * MIB + 5]), item(DATA[2 * MIB + 5 : 2 * MIB + 9])
    await stored(made, large, small, payload=DATA)
    reader = Reader()
    got = await read(made, reader, [whole(large), whole(small)])
    assert got == {0: (0, DATA[: 2 * MIB + 5]), 1: (0, DATA[2 * MIB + 5 : 2 * MIB + 9])}
    assert [f.payload.nbytes for f in reader.frames] == [MIB, MIB, 9]


@pytest.mark.slow
async def test_message_head_stays_bounded_with_many_one_byte_frames() -> None:
    """Goal: the head of a message stays within the message limit, however fine the frames are."""
    made = fake_node()
    items = [item(DATA[i * 1_024 : (i + 1) * 1_024], *[1] * 1_024) for i in range(800)]
    await stored(made, *items, payload=DATA)
    reader = Reader()
    got = await read(made, reader, [whole(one) for one in items])
    assert len(got) == 800
    assert max(len(encode(frame)) for frame in reader.frames) < 5 * MIB // 4


@pytest.mark.parametrize(
    ("begin", "end", "first", "last"),
    [(0, 0, 0, 600), (0, 1, 0, 100), (1, 0, 100, 600), (1, 2, 100, 300), (2, 3, 300, 600)],
)
async def test_a_range_of_frames_can_be_read_alone(
    begin: int, end: int, first: int, last: int
) -> None:
    made = fake_node()
    one = item(DATA[:600], 100, 200, 300)
    await stored(made, one, payload=DATA)
    reader = Reader()
    requested = cache_pb2.GetItem(block=one.block, frame_begin=begin, frame_end=end)
    assert await read(made, reader, [requested]) == {0: (0, DATA[first:last])}
    header = reader.frames[0].head.chunks[0].header
    assert sum(header.frame_sizes) == last - first
    assert list(header.frame_crc32c) == list(one.frame_crc32c)[begin : end or None]
    assert header.group


@pytest.mark.parametrize(("begin", "end"), [(3, 0), (3, 4), (0, 4)])
async def test_a_range_beyond_the_part_is_refused_and_grants_end(begin: int, end: int) -> None:
    made = fake_node()
    one = item(DATA[:600], 100, 200, 300)
    await stored(made, one, payload=DATA)
    with pytest.raises(InvalidArgumentError) as caught:
        await read(
            made, Reader(), [cache_pb2.GetItem(block=one.block, frame_begin=begin, frame_end=end)]
        )
    assert caught.value.field.startswith("items[0].frame_")
    assert caught.value.limit == "the part has 3 frames"
    assert made.open_grants == 0


async def test_flipped_bit_drops_the_block_and_misses_only_that_item() -> None:
    made = fake_node()
    items = [item(DATA[i * 1_000 : (i + 1) * 1_000]) for i in range(8)]
    await stored(made, *items, payload=DATA)
    at = bytes(made.arena.view(0, made.arena.capacity)).index(DATA[3_000:4_000])
    made.arena.view(at + 500, 1)[0] ^= 1
    got = await read(made, Reader(), [whole(one) for one in items])
    assert got.pop(3) == (Miss.CHECKSUM, b"")
    assert got == {i: (0, DATA[i * 1_000 : (i + 1) * 1_000]) for i in range(8) if i != 3}
    assert made.driver.engine.status().counters["corrupt_blocks"] == 1
    again = await read(made, Reader(), [whole(items[3])])
    assert again == {0: (Miss.CHECKSUM, b"")}
    assert made.open_grants == 0


async def test_each_miss_carries_its_reason() -> None:
    made = fake_node()
    here, never, elsewhere = item(DATA[:10]), item(DATA[:10]), item(DATA[:10])
    await stored(made, here, payload=DATA)
    requested = [whole(here), whole(never), whole(elsewhere)]
    got = await read(made, Reader(), requested, [True, True, False])
    assert got == {0: (0, DATA[:10]), 1: (Miss.NEVER_STORED, b""), 2: (Miss.STALE_EPOCH, b"")}


async def test_miss_under_a_broken_lease_is_stale_epoch() -> None:
    made = fake_node()
    here, never = item(DATA[:10]), item(DATA[:10])
    await stored(made, here, payload=DATA)
    got = await read(made, Reader(), [whole(here), whole(never)], lease_broken=True)
    assert got == {0: (0, DATA[:10]), 1: (Miss.STALE_EPOCH, b"")}


@pytest.mark.parametrize("frames", [0, 1, 2])
async def test_disconnected_reader_leaks_no_grant(frames: int) -> None:
    made = fake_node(memory=16 * MIB)
    items = [item(DATA[:MIB]), item(DATA[MIB : 2 * MIB]), item(DATA[2 * MIB :])]
    await stored(made, *items, payload=DATA)
    with pytest.raises(ConnectionError):
        await read(made, Reader(fail_after=frames), [whole(one) for one in items])
    assert made.open_grants == 0


async def test_a_slow_reader_holds_little_of_the_arena() -> None:
    """Method: look at the open grants while each frame is being sent, with 3 MiB in 300 items."""
    made = fake_node()
    items = [item(DATA[i * 10_000 : (i + 1) * 10_000]) for i in range(300)]
    await stored(made, *items, payload=DATA)
    held = []

    class Watching(Reader):
        async def send(self, frame: Frame[cache_pb2.GetResponse]) -> None:
            held.append(made.driver.engine.status().open_reads)
            await super().send(frame)

    await read(made, Watching(), [whole(one) for one in items])
    assert 0 < max(held) <= 128 + 64


async def cold(made: FakeNode) -> cache_pb2.PutItem:
    """Store a block of 200,000 bytes and evict it from a 1 MiB arena, leaving its cold copy."""
    one = item(DATA[:200_000])
    await stored(made, one, payload=DATA)
    [info] = made.driver.apply(Stat(SPACE, OPAQUE.digest(), (one.block.key,)))
    assert made.driver.apply(SetCold(SPACE, [NewCopy(one.block.key, info.group, handle=1)])) == [
        True
    ]
    for start in range(200_000, 1_400_000, 200_000):
        data = DATA[start : start + 200_000]
        await stored(made, item(data), payload=data)
    return one


async def test_a_cold_block_is_fetched_and_read() -> None:
    made = fake_node(memory=MIB)
    one = await cold(made)

    def fetch(requested: PromoteCold) -> None:
        assert (requested.namespace, requested.keys) == (SPACE, (one.block.key,))
        grant = made.driver.apply(BeginPromote(SPACE, [one.block.key]))
        assert grant is not None
        made.driver.view(grant.blocks[0].extents[0])[:] = DATA[:200_000]
        assert made.driver.apply(CommitPromote(grant.grant_id))

    made.async_driver.on_fetch = fetch
    assert await read(made, Reader(), [whole(one)]) == {0: (0, DATA[:200_000])}
    assert made.open_grants == 0


async def test_a_block_that_stays_cold_is_a_miss() -> None:
    """Method: a cold tier that does nothing, and one that is too busy."""

    def busy(_: PromoteCold) -> None:
        raise OverloadedError("busy")

    made = fake_node(memory=MIB)
    one = await cold(made)
    for fetch in (lambda _: None, busy):
        made.async_driver.on_fetch = fetch
        assert await read(made, Reader(), [whole(one)]) == {0: (Miss.OFFLOADED, b"")}
    assert made.open_grants == 0
