"""Single: what it takes apart and puts together is what the parsers and packers do, or nothing."""

from __future__ import annotations

import random
from typing import Any

import pytest

from kvorum.core import limits
from kvorum.core.errors import KvorumError, QuotaError
from kvorum.v1 import bulk
from kvorum.v1.bulk import fast_requests

KEY = bytes(range(limits.KEY_BYTES))
PARENT = KEY[::-1]
ROUNDS = 4_000


def header(opcode: int, body: bytes) -> bulk.Header:
    return bulk.parse_header(bulk.pack_frame(opcode, 1, body, count=1))


def store(*, condition: int = bulk.IF_ABSENT, writer: str = "w", **fields: Any) -> bytes:
    item = bulk.PutItem(KEY, PARENT, 3, 4, 0, 1, (8, 8), b"12345678", size=16)
    return bulk.pack_put([item._replace(**fields)], writer, condition)


@pytest.mark.parametrize(
    "body",
    [
        store(),
        store(codec=3, offset=1 << 40, part=1, parts=2),
        store(condition=bulk.IF_GROUP, if_group=1 << 63),
        store(condition=bulk.OVERWRITE, writer="wörter"),
    ],
)
def test_a_store_of_one_item_is_what_the_parser_says(body: bytes) -> None:
    assert fast_requests.put_one(memoryview(body)) == bulk.parse_put(
        header(bulk.Opcode.PUT, body), body
    )


@pytest.mark.parametrize(
    "body",
    [
        store(frame_sizes=(8, 9)),  # right, but not usual
        store(condition=0),
        store(condition=bulk.IF_GROUP),
        store(if_group=1),
        store(writer=""),
        store(writer="x" * (limits.NAME_CHARS_MAX + 1)),
        store(slot=limits.SLOTS),
        store(part=1),
        store(frame_sizes=(0, 0)),
        store()[:-1],
        store() + b"\0",
        b"",
    ],
)
def test_any_other_store_is_left_to_the_parser(body: bytes) -> None:
    assert fast_requests.put_one(memoryview(body)) is None


@pytest.mark.parametrize("what", ["put", "read"])
def test_of_damaged_bodies_it_takes_none_that_the_parser_refuses(what: str) -> None:
    """Bytes of good bodies are changed at random: what is taken must be what the parser takes."""
    draw = random.Random(7)
    good = store() if what == "put" else bulk.pack_read([bulk.GetItem(KEY, 1, 2, 3)], 5, 6)
    take = fast_requests.put_one if what == "put" else fast_requests.read_one
    parse = bulk.parse_put if what == "put" else bulk.parse_read
    taken = 0
    for _ in range(ROUNDS):
        body = bytearray(good)
        for _ in range(draw.randrange(1, 4)):
            body[draw.randrange(len(body))] = draw.randrange(256)
        del body[len(body) - draw.choice((0, 0, 0, 1, 9)) :]
        data = bytes(body)
        ours = take(memoryview(data))
        if ours is not None:
            taken += 1
            assert ours == parse(header(bulk.Opcode.PUT, data), data)
    assert taken > ROUNDS // 4


def test_a_read_of_a_range_is_left_to_the_parser() -> None:
    body = bulk.pack_read([bulk.GetItem(KEY, 0, 0, 3, 1, 2)])
    assert fast_requests.read_one(memoryview(body)) is None


@pytest.mark.parametrize("lease", [(0, 0, 0, 0), (3, 4, 5, 6)])
def test_a_part_is_packed_as_among_others(lease: tuple[int, int, int, int]) -> None:
    part = bulk.Part(0, 2, 1 << 60, 4_096, 16, (8, 8), b"12345678")
    assert fast_requests.pack_part(part, lease) == bulk.pack_parts(bulk.Parts(0, *lease, [part]))
    assert fast_requests.pack_part(bulk.Part(3), lease) is None
    assert fast_requests.pack_part(part._replace(frame_sizes=(7, 9)), lease) is None


@pytest.mark.parametrize(
    "result",
    [
        bulk.PutResult(1, None, 1, 1 << 63, ("a",), 2),
        bulk.PutResult(3, None, 1, 0, (), 1),
        bulk.PutResult(bulk.REFUSED, QuotaError("full", field="quota")),
    ],
)
def test_a_result_is_packed_as_among_others(result: bulk.PutResult) -> None:
    for _ in range(2):
        assert fast_requests.pack_result(result) == bulk.pack_results([result])
    assert isinstance(result.error, KvorumError | None)


def asked(data: bytes) -> tuple[object, ...] | None:
    """Return what the parsers say of a frame; None if they refuse it."""
    try:
        head, body = bulk.parse_header(data), data[bulk.HEADER_BYTES :]
        bulk.check_body(head, body)
        keys, lease_ms = bulk.parse_lookup(head, body)
    except KvorumError:
        return None
    return (head.flags, head.request_id, head.epoch, head.incarnation, head.handle, keys, lease_ms)


@pytest.mark.parametrize("count", [1, 3, limits.LOOKUP_BLOCKS_MAX])
def test_a_lookup_is_what_the_parsers_say(count: int) -> None:
    keys = [KEY[: -count % 64] + PARENT[: count % 64] for _ in range(count)]
    keys = [key.ljust(64, b".")[:64] for key in keys]
    body = bulk.pack_lookup(keys, 7_000)
    data = bulk.pack_frame(
        bulk.Opcode.LOOKUP, 9, body, flags=4, epoch=5, incarnation=6, handle=7, count=count
    )
    assert fast_requests.parse_lookup_fast(memoryview(data)) == asked(data) is not None


def test_a_lookup_with_a_wrong_bit_is_left_to_the_parsers() -> None:
    body = bulk.pack_lookup([KEY], 7)
    data = bulk.pack_frame(bulk.Opcode.LOOKUP, 9, body, count=1, handle=1)
    for bit in range(8 * len(data)):
        wrong = bytearray(data)
        wrong[bit >> 3] ^= 1 << (bit & 7)
        assert fast_requests.parse_lookup_fast(memoryview(bytes(wrong))) is None
    for other in (data[:-1], data + b"x", data[:64], b"", data + data):
        assert fast_requests.parse_lookup_fast(memoryview(other)) is None


def test_a_lookup_of_another_kind_is_left_to_the_parsers() -> None:
    body = bulk.pack_lookup([KEY], 7)
    for fields in ({"flags": 1}, {"payload_bytes": 1}, {"count": 2}):
        data = bulk.pack_frame(bulk.Opcode.LOOKUP, 9, body, **({"count": 1} | fields))
        assert fast_requests.parse_lookup_fast(memoryview(data)) is None
    data = bulk.pack_frame(bulk.Opcode.LOOKUP, 9, bulk.pack_lookup([KEY], 1 << 31), count=1)
    assert fast_requests.parse_lookup_fast(memoryview(data)) is None


def test_what_is_remembered_of_writers_is_bounded_in_bytes() -> None:
    fast_requests._writer.cache_clear()
    for number in range(8):
        name = f"{number:05}" + "x" * 60_000
        assert fast_requests.put_one(memoryview(store(writer=name))) is None
    assert fast_requests._writer.cache_info().currsize == 0


def test_a_get_of_one_is_what_the_parsers_say() -> None:
    """Goal: as the parsers say it, and left to them if a bit is wrong or anything is unusual."""

    def frame(item: bulk.GetItem, **fields: int) -> bytes:
        body = bulk.pack_read([item], 5, 6)
        values = {"epoch": 5, "incarnation": 6, "handle": 7, "count": 1}
        return bulk.pack_frame(bulk.Opcode.GET, 9, body, **(values | fields))

    good = bulk.GetItem(KEY, 1, 2, 3)
    data = frame(good)
    reading = bulk.parse_read(bulk.parse_header(data), data[bulk.HEADER_BYTES :])
    assert fast_requests.parse_get_fast(memoryview(data)) == (9, 5, 6, 7, reading)
    for bit in range(8 * len(data)):
        wrong = bytearray(data)
        wrong[bit >> 3] ^= 1 << (bit & 7)
        assert fast_requests.parse_get_fast(memoryview(bytes(wrong))) is None
    others = [frame(good, flags=1), frame(good, count=2), frame(good, payload_bytes=1)]
    others += [frame(good._replace(slot=limits.SLOTS)), frame(good._replace(frame_end=1))]
    others += [data[:-1], data + b"x", b""]
    assert not any(fast_requests.parse_get_fast(memoryview(other)) for other in others)
