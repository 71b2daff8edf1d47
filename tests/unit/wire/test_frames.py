"""Bulk frames round-trip, and malformed ones raise typed errors."""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvorum.core import limits
from kvorum.core.errors import (
    ERROR_BY_CODE,
    ErrorCode,
    InternalError,
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    TooLargeError,
)
from kvorum.v1 import status
from kvorum.wire.frames import errors, writes
from kvorum.wire.frames.errors import pack_error, parse_error
from kvorum.wire.frames.header import (
    DESCRIBE,
    HEADER_BYTES,
    Header,
    Opcode,
    check_body,
    parse_header,
)
from kvorum.wire.frames.lookups import pack_lookup, parse_lookup
from kvorum.wire.frames.reads import (
    GetItem,
    Part,
    Parts,
    pack_parts,
    pack_read,
    pack_verdicts,
    parse_parts,
    parse_read,
)
from kvorum.wire.frames.session import (
    Auth,
    AuthResult,
    ViewLease,
    pack_auth,
    pack_open,
    pack_release,
    pack_stage,
    pack_welcome,
    parse_auth,
    parse_open,
    parse_release,
    parse_stage,
    parse_welcome,
)
from kvorum.wire.frames.writes import (
    IF_ABSENT,
    IF_GROUP,
    OVERWRITE,
    REFUSED,
    PutItem,
    PutResult,
    pack_put,
    pack_results,
    parse_put,
    parse_results,
)
from tests.unit.wire.packing import (
    BlockState,
    LookupResult,
    pack_found,
    pack_frame,
    parse_found,
    parse_verdicts,
)

KEYS = st.binary(min_size=64, max_size=64)
U64 = st.integers(0, 2**64 - 1)
GROUPS = st.integers(1, 2**64 - 1)
SIZES = st.one_of(
    st.builds(lambda size, count: (size,) * count, st.integers(1, 60_000), st.integers(1, 1_024)),
    st.lists(st.integers(1, 60_000), min_size=1, max_size=40).map(tuple),
)
GET_ITEMS = st.builds(
    GetItem,
    KEYS,
    st.integers(0, 1_023),
    U64,
    st.integers(0, 16_383),
    st.integers(0, 10),
    st.one_of(st.just(0), st.integers(11, 1_024)),
)


def checksums(sizes: tuple[int, ...]) -> bytes:
    return struct.pack(f"<{len(sizes)}I", *(size * 2_654_435_761 % 2**32 for size in sizes))


PARTS = st.one_of(
    st.integers(1, 11).map(Part),
    st.builds(
        lambda codec, group, sizes: Part(0, codec, group, 0, sum(sizes), sizes, checksums(sizes)),
        st.integers(0, 255),
        U64,
        SIZES,
    ),
)


@st.composite
def put_items(draw: st.DrawFn) -> PutItem:
    sizes = draw(SIZES)
    parts = draw(st.integers(1, 1_024))
    return PutItem(
        key=draw(KEYS),
        parent=draw(KEYS),
        index=draw(st.integers(0, writes.INDEX_MAX)),
        slot=draw(st.integers(0, 16_383)),
        part=draw(st.integers(0, parts - 1)),
        parts=parts,
        frame_sizes=sizes,
        frame_crc32c=checksums(sizes),
        codec=draw(st.integers(0, 255)),
        offset=draw(U64),
        size=sum(sizes),
    )


def framed(
    body: bytes, count: int = 0, flags: int = 0, payload: int = 0
) -> tuple[Header, memoryview]:
    """Put a header before a body, and read both back."""
    data = pack_frame(Opcode.GET, 1, body, count=count, flags=flags,
                           payload_bytes=payload)  # fmt: skip
    header = parse_header(data)
    rest = memoryview(data)[HEADER_BYTES:]
    check_body(header, rest)
    return header, rest


@given(
    request_id=U64, epoch=U64, incarnation=U64, handle=st.integers(0, 2**32 - 1),
    flags=st.integers(0, 2**16 - 1), body=st.binary(max_size=100),
)  # fmt: skip
def test_header_round_trips(body: bytes, request_id: int, **fields: int) -> None:
    data = pack_frame(Opcode.PING, request_id, body, deadline_ms=5, **fields)
    header = parse_header(data)
    assert (header.request_id, header.body_bytes, header.deadline_ms) == (request_id, len(body), 5)
    assert {name: getattr(header, name) for name in fields} == fields
    check_body(header, data[64:])


@given(st.lists(GET_ITEMS, min_size=1, max_size=30), U64, st.integers(0, 60_000))
def test_read_request_round_trips(items: list[GetItem], incarnation: int, view_ms: int) -> None:
    header, body = framed(pack_read(items, incarnation, view_ms), len(items))
    assert parse_read(header, body) == (incarnation, view_ms, items)


@given(st.lists(PARTS, min_size=1, max_size=30), st.integers(0, 1_000))
def test_parts_response_round_trips(parts: list[Part], first: int) -> None:
    size = sum(part.size for part in parts)
    answer = Parts(first, 0, 0, 0, 0, parts)
    header, body = framed(pack_parts(answer), len(parts), payload=size)
    assert parse_parts(header, body) == answer


@pytest.mark.slow
@pytest.mark.smoke
@given(st.lists(put_items(), min_size=1, max_size=20, unique_by=lambda one: one.key))
def test_put_request_round_trips(items: list[PutItem]) -> None:
    header, body = framed(pack_put(items, "wörker", OVERWRITE), len(items))
    size = sum(one.size for one in items)
    assert parse_put(header, body) == (OVERWRITE, "wörker", items, size)


@given(st.lists(KEYS, min_size=1, max_size=30), st.integers(0, 60_000))
def test_lookup_request_round_trips(keys: list[bytes], lease_ms: int) -> None:
    header, body = framed(pack_lookup(keys, lease_ms), len(keys))
    assert parse_lookup(header, body) == (tuple(keys), lease_ms)


@given(
    st.lists(
        st.builds(BlockState, st.integers(0, 11), st.integers(0, 1_023),
                  st.integers(0, 1_024), U64, U64),
        max_size=30,
    )
)  # fmt: skip
def test_lookup_response_round_trips(states: list[BlockState]) -> None:
    found = LookupResult(len(states), 5, 7, states)
    flags = DESCRIBE if states else 0
    header, body = framed(pack_found(found), len(states), flags)
    assert parse_found(header, body) == found


def test_put_results_round_trip_and_equal_errors_are_sent_once() -> None:
    error = OverloadedError("full", field="f", limit="l", retry_after_s=0.05)
    results = [
        PutResult(1, None, 1, 7, ("a", "b"), 2),
        PutResult(REFUSED, error),
        PutResult(3, None, 1, 0, (), 3),
        *[PutResult(REFUSED, error)] * 500,
        PutResult(2, None, 1, 2**64 - 1, ("c",), 2),
    ]
    header, body = framed(pack_results(results), len(results))
    assert len(body) < 8 + 16 * len(results) + 200
    back = parse_results(header, body)
    assert [one._replace(error=None) for one in back] == [
        one._replace(error=None) for one in results
    ]
    assert isinstance(back[1].error, OverloadedError)
    assert str(back[1].error) == str(error)
    assert back[1].error.retry_after_s == 0.05


def test_many_distinct_errors_keep_their_type_in_a_bounded_response() -> None:
    """Goal: an answer stays bounded however long and different the errors of its items are."""
    results = [
        PutResult(REFUSED, OverloadedError(f"{index} " + "x" * 5_000))
        for index in range(limits.BATCH_ITEMS_MAX)
    ]
    header, body = framed(pack_results(results), len(results))
    assert len(body) < 256 << 10
    back = parse_results(header, body)
    assert {type(one.error) for one in back} == {OverloadedError}
    assert str(back[5].error).startswith("5 x")


@pytest.mark.parametrize("code", ErrorCode)
def test_every_error_round_trips(code: ErrorCode) -> None:
    error = ERROR_BY_CODE[code]("m", field="f", limit="l", retry_after_s=1.5)
    back = parse_error(pack_error(error))
    assert type(back) is type(error)
    assert (back.message, back.field, back.limit, back.retry_after_s) == ("m", "f", "l", 1.5)


def test_an_unknown_code_is_internal_and_long_texts_are_cut_between_characters() -> None:
    data = bytearray(pack_error(OverloadedError("é" * 5_000, field="é" * 500)))
    back = parse_error(data)
    assert (len(back.message.encode()), len(back.field.encode())) == (1_024, 256)
    struct.pack_into("<H", data, 0, 999)
    assert type(parse_error(data)) is InternalError


def test_error_texts_have_the_same_limits_as_in_grpc() -> None:
    assert status._MESSAGE_BYTES_MAX == errors.MESSAGE_BYTES_MAX
    assert status._FIELD_BYTES_MAX == errors.FIELD_BYTES_MAX


def test_auth_open_stage_release_and_verdict_frames_round_trip() -> None:
    auth = Auth(b"t" * 32, b"d" * 32)
    assert parse_auth(pack_auth(*auth)) == auth
    assert parse_auth(pack_auth(b"t" * 32)).map_digest == b""
    welcome = AuthResult(1, 2, 3, 4, 2**40, 6, 7, "node-1", "zone-a")
    assert parse_welcome(pack_welcome(welcome)) == welcome
    assert parse_open(pack_open(b"f" * 64, "name")) == (b"f" * 64, "name")
    assert parse_stage(pack_stage(2**40)) == 2**40
    leases = [ViewLease(3, 4), ViewLease(5, 2**32 - 1)]
    assert parse_release(*framed(pack_release(leases), 2)) == leases
    assert parse_verdicts(*framed(pack_verdicts([True, False]), 2)) == [True, False]


ONE = PutItem(b"k" * 64, b"p" * 64, 0, 0, 0, 1, (4,), bytes(4), size=4)


@pytest.mark.parametrize(
    ("items", "condition", "field"),
    [
        ([ONE, ONE], IF_ABSENT, "items"),
        ([ONE._replace(part=1)], IF_ABSENT, "items[0].part"),
        ([ONE._replace(parts=1_025)], IF_ABSENT, "items[0].parts"),
        ([ONE._replace(slot=16_384)], IF_ABSENT, "items[0].block.slot"),
        ([ONE._replace(index=writes.INDEX_MAX + 1)], IF_ABSENT, "items[0].index"),
        ([ONE._replace(if_group=5)], IF_ABSENT, "items[0].if_group"),
        ([ONE], IF_GROUP, "items[0].if_group"),
        ([ONE], 0, "condition"),
        ([ONE], 4, "condition"),
        ([ONE._replace(frame_sizes=(4, 0), frame_crc32c=bytes(8))], 1, "items[0].frame_sizes"),
        ([ONE._replace(frame_sizes=(2**26, 1), frame_crc32c=bytes(8))], 1, "items[0].frame_sizes"),
        ([ONE._replace(frame_sizes=(2**26 + 1,))], 1, "items[0].frame_sizes"),
        ([ONE._replace(frame_sizes=(1,) * 1_025, frame_crc32c=bytes(4_100))], 1,
         "items[0].frame_sizes"),
    ],
)  # fmt: skip
def test_invalid_put_request_is_rejected_by_field(
    items: list[PutItem], condition: int, field: str
) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        parse_put(*framed(pack_put(items, "w", condition), len(items)))
    assert caught.value.field == field


@pytest.mark.parametrize("writer", ["", "x" * 129, "\ud800"])
def test_invalid_writer_name_is_rejected(writer: str) -> None:
    body = pack_put([ONE], "w")[:-1] + writer.encode(errors="surrogatepass")
    size = len(writer.encode(errors="surrogatepass"))
    body = body[:2] + struct.pack("<H", size) + body[4:]
    with pytest.raises(InvalidArgumentError) as caught:
        parse_put(*framed(body, 1))
    assert caught.value.field == "writer"


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"part": 1_024}, "items[0].part"),
        ({"slot": 16_384}, "items[0].block.slot"),
        ({"frame_begin": 1_024}, "items[0].frame_begin"),
        ({"frame_end": 1_025}, "items[0].frame_end"),
        ({"frame_begin": 5, "frame_end": 5}, "items[0].frame_end"),
    ],
)
def test_invalid_read_request_is_rejected_by_field(changes: dict[str, Any], field: str) -> None:
    item = GetItem(b"k" * 64)._replace(**changes)
    with pytest.raises(InvalidArgumentError) as caught:
        parse_read(*framed(pack_read([item]), 1))
    assert caught.value.field == field


PARSERS: dict[str, Callable[[Header, memoryview], Any]] = {
    "auth": lambda _, body: parse_auth(body),
    "welcome": lambda _, body: parse_welcome(body),
    "open": lambda _, body: parse_open(body),
    "stage": lambda _, body: parse_stage(body),
    "release": parse_release,
    "lookup": parse_lookup,
    "found": parse_found,
    "read": parse_read,
    "parts": parse_parts,
    "put": parse_put,
    "results": parse_results,
    "verdicts": parse_verdicts,
    "error": lambda _, body: parse_error(body),
}
BODIES = [
    pack_auth(b"t" * 32),
    pack_welcome(AuthResult(1, 2, 3, 4, 5, 6, 7, "n", "z")),
    pack_open(b"f" * 64, "name"),
    pack_lookup([b"k" * 64] * 2),
    pack_read([GetItem(b"k" * 64)] * 2),
    pack_put([ONE, ONE._replace(part=1, parts=2, frame_sizes=(1, 2, 3))], "w"),
    pack_parts(Parts(0, 0, 0, 0, 0, [Part(0, 0, 1, 0, 3, (1, 2), bytes(8))] * 2)),
    pack_results(
        [PutResult(1, None, 1, 7, ("a",), 2), PutResult(4, KvorumError("x"))]
    ),
    pack_error(KvorumError("message", field="field")),
]  # fmt: skip


def parse_all(body: bytes, count: int, flags: int, payload: int) -> None:
    """Feed a body to every parser: a value or a typed error, never anything else."""
    header = Header(4, flags, 0, 0, 0, 0, count, len(body), 0, payload, 0)
    for parse in PARSERS.values():
        try:
            parse(header, memoryview(body))
        except KvorumError:
            continue


@st.composite
def damaged(draw: st.DrawFn) -> bytes:
    body = bytearray(draw(st.sampled_from(BODIES)))
    for _ in range(draw(st.integers(1, 5))):
        at = draw(st.integers(0, max(len(body) - 1, 0)))
        body[at : at + draw(st.integers(0, 4))] = draw(st.binary(max_size=6))
    return bytes(body)


@pytest.mark.slow
@pytest.mark.smoke
@settings(max_examples=500)
@given(
    st.one_of(st.binary(max_size=400), damaged()),
    st.one_of(st.integers(0, 5), st.integers(0, 2**32 - 1)),
    st.sampled_from([0, DESCRIBE]),
    st.integers(0, 10),
)
@example(b"", 0, 0, 0)
def test_body_parsers_raise_only_typed_errors(
    body: bytes, count: int, flags: int, payload: int
) -> None:
    parse_all(body, count, flags, payload)


@settings(max_examples=500)
@given(st.one_of(st.binary(max_size=100), st.binary(min_size=56, max_size=56)))
def test_header_parser_raises_only_typed_errors(data: bytes) -> None:
    for whole in (data, b"KVB1\1" + data):
        try:
            parse_header(whole)
        except KvorumError:
            continue


def test_header_with_an_oversized_payload_is_rejected() -> None:
    with pytest.raises(TooLargeError) as caught:
        parse_header(
            pack_frame(4, 1, payload_bytes=limits.BATCH_ITEMS_MAX * limits.PART_BYTES_MAX + 1)
        )
    assert caught.value.field == "header.payload_bytes"
