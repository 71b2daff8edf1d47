"""The one-step parsers of release 0.1.0 return what the general parsers do, or None."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import KvorumError, OverloadedError
from kvorum.v1 import bulk

NUMBER, INCARNATION = 5, 7
ANSWERED = bulk.REPLY | bulk.LAST
DESCRIBED = ANSWERED | bulk.DESCRIBE
U64 = st.integers(0, 2**64 - 1)


def frame(opcode: int, body: bytes, count: int, **fields: Any) -> bytes:
    values: dict[str, Any] = {"flags": ANSWERED, "incarnation": INCARNATION, "count": count}
    return bulk.pack_frame(opcode, NUMBER, body, **(values | fields))


def exact(data: bytes, opcode: int) -> tuple[bulk.Header, bytes]:
    """Return the header and body of a frame, checking that it responds to the request."""
    header, body = bulk.parse_header(data), data[bulk.HEADER_BYTES :]
    bulk.check_body(header, body)
    assert (header.request_id, header.incarnation, header.opcode) == (NUMBER, INCARNATION, opcode)
    return header, body


def found(states: Sequence[bulk.BlockState], present: int = 0) -> bytes:
    body = bulk.pack_found(bulk.LookupResult(present, 9, 11, list(states)))
    return frame(bulk.Opcode.LOOKUP, body, len(states), flags=DESCRIBED)


def placed(count: int, frames: int) -> bytes:
    """Return a LOOKUP response with locations, as sent to a client on the same machine."""
    states = [bulk.BlockState(0, 0, 1, 10, 3)] * count
    places = [(at, at + 1, 512 * at) for at in range(count)]
    body = bulk.pack_found(bulk.LookupResult(count, 0, 0, states))
    body += bulk.pack_places((0, frames, 100), places, [struct.pack("<I", 3) * frames] * count)
    return frame(bulk.Opcode.LOOKUP, body, count, flags=DESCRIBED | bulk.LOCATE)


def uniform_parts(count: int, frames: int, **changes: Any) -> bytes:
    sizes = (100,) * frames
    sums = struct.pack("<I", 3) * frames
    parts = [bulk.Part(0, 0, at + 1, 64 * at, 100 * frames, sizes, sums) for at in range(count)]
    values: dict[str, Any] = {"first": 0, "slot": 0, "generation": 0, "lease_ms": 0}
    parts = changes.pop("parts", parts)
    opcode = changes.pop("opcode", bulk.Opcode.GET)
    flags = changes.pop("flags", ANSWERED)
    answer = bulk.Parts(**(values | changes), lease_expires_unix_ms=0, parts=parts)
    payload = 0 if answer.generation else sum(part.size for part in parts)
    body = bulk.pack_parts(answer)
    return frame(opcode, body, len(parts), payload_bytes=payload, flags=flags)


def put_response(results: Sequence[bulk.PutResult]) -> bytes:
    return frame(bulk.Opcode.PUT, bulk.pack_results(results), len(results))


def usual_found(data: bytes, count: int) -> bulk.LookupResult | None:
    buffer = memoryview(bytearray(data) + bytes(50))
    return bulk.usual_found(buffer, len(data), NUMBER, INCARNATION, count)


def usual_parts(data: bytes, count: int, opcode: int = bulk.Opcode.GET) -> bulk.Same | None:
    buffer = memoryview(bytearray(data) + bytes(50))
    return bulk.usual_parts(buffer, len(data), opcode, NUMBER, INCARNATION, count)


def usual_results(data: bytes, count: int) -> list[bulk.PutResult] | None:
    buffer = memoryview(bytearray(data) + bytes(50))
    return bulk.usual_results(buffer, len(data), bulk.Opcode.PUT, NUMBER, INCARNATION, count)


STATES = st.builds(
    bulk.BlockState, st.integers(0, 11), st.integers(0, 9), st.integers(0, 2**32 - 1), U64, U64
)


@given(st.lists(STATES, min_size=1, max_size=5))
def test_usual_found_matches_the_general_parser(states: list[bulk.BlockState]) -> None:
    data = found(states, len(states))
    header, body = exact(data, bulk.Opcode.LOOKUP)
    assert usual_found(data, len(states)) == bulk.parse_found(header, body)


@pytest.mark.parametrize("frames", [1, 3])
@pytest.mark.parametrize("count", [1, 4])
def test_usual_found_returns_the_locations(count: int, frames: int) -> None:
    data = placed(count, frames)
    usual = usual_found(data, count)
    assert usual == bulk.parse_found(*exact(data, bulk.Opcode.LOOKUP))
    assert usual is not None
    places = bulk.parse_places(usual.places, count)
    assert places is not None
    assert places.slots == tuple(range(count))
    assert places.offsets == tuple(range(0, 512 * count, 512))


@given(st.binary(max_size=100), st.integers(1, 3))
def test_parse_places_accepts_arbitrary_bytes_without_raising(data: bytes, count: int) -> None:
    places = bulk.parse_places(data, count)
    assert places is None or len(places.offsets) == count


@pytest.mark.parametrize("frames", [1, 3])
@pytest.mark.parametrize("count", [1, 4])
def test_usual_parts_matches_the_general_parser_for_uniform_items(count: int, frames: int) -> None:
    for data in (
        uniform_parts(count, frames),
        uniform_parts(count, frames, generation=4, slot=2, lease_ms=8),
    ):
        header, body = exact(data, bulk.Opcode.GET)
        same = bulk.parse_same(header, body)
        assert same is not None
        assert usual_parts(data, count) == same
        assert len(data) == bulk.answer_bytes(count, frames)


ZONES = st.lists(st.sampled_from(["a", "b", "c"]), unique=True, max_size=3).map(tuple)
RESULTS = st.builds(
    bulk.PutResult, st.integers(1, 3), st.none(), st.integers(0, 3), U64, ZONES, st.integers(0, 9)
)


@given(st.lists(RESULTS, min_size=1, max_size=5))
def test_usual_results_matches_the_general_parser(results: list[bulk.PutResult]) -> None:
    data = put_response(results)
    header, body = exact(data, bulk.Opcode.PUT)
    assert usual_results(data, len(results)) == bulk.parse_results(header, body)


def test_one_step_parsers_return_none_for_unusual_responses() -> None:
    missing, encoded = bulk.Part(2), bulk.Part(0, 1, 1, 0, 5, (2, 3), bytes(8))
    other = bulk.Part(0, 0, 2, 0, 7, (7,), bytes(4))
    plain = bulk.Part(0, 0, 1, 0, 5, (5,), bytes(4))
    assert usual_parts(uniform_parts(1, 1, first=1), 1) is None
    assert usual_parts(uniform_parts(1, 1, flags=bulk.REPLY), 1) is None
    assert usual_parts(uniform_parts(1, 1), 2) is None
    assert usual_parts(uniform_parts(1, 1), 1, bulk.Opcode.VIEW) is None
    for parts in ([missing], [encoded], [plain, missing], [plain, other]):
        assert usual_parts(uniform_parts(len(parts), 1, parts=parts), len(parts)) is None
    refused = bulk.PutResult(bulk.REFUSED, OverloadedError("gone"))
    assert usual_results(put_response([bulk.PutResult(1), refused]), 2) is None
    undescribed = frame(bulk.Opcode.LOOKUP, bulk.pack_found(bulk.LookupResult(1, 0, 0, [])), 0)
    assert usual_found(undescribed, 1) is None
    error = frame(bulk.Opcode.ERROR, bulk.pack_error(OverloadedError("gone")), 0)
    assert usual_found(error, 1) is None
    assert usual_parts(error, 1) is None
    assert usual_results(error, 1) is None


HEADER = struct.Struct("<4sBBHQQQIIIIQII")
"""Magic, version, opcode, flags, number, epoch, incarnation, handle, count, and the rest."""


@pytest.mark.parametrize(
    ("field", "value"),
    [
        (0, b"KVB2"),
        (1, 2),
        (2, 11),
        (3, 1),
        (3, 0),
        (4, 6),
        (6, 8),
        (8, 1),
        (8, 3),
        (9, 1),
        (11, 3),
    ],
)
def test_one_step_parsers_return_none_for_an_unexpected_header_field(
    field: int, value: bytes | int
) -> None:
    """Every other field is as it should be, and the checksums are right."""
    for data in SAMPLE_FRAMES:
        mutated = bytearray(data)
        fields = list(HEADER.unpack_from(data))
        fields[field] = value
        HEADER.pack_into(mutated, 0, *fields)
        mutated[60:64] = struct.pack("<I", crc32c(mutated[:60]))
        assert usual_found(bytes(mutated), 2) is None
        assert usual_parts(bytes(mutated), 2) is None
        assert usual_results(bytes(mutated), 2) is None


def test_usual_parts_returns_none_above_the_frame_limit() -> None:
    most = limits.PART_FRAMES_MAX
    assert usual_parts(uniform_parts(1, most), 1) is not None
    assert usual_parts(uniform_parts(1, most + 1), 1) is None


def test_usual_found_returns_none_for_more_present_blocks_than_states() -> None:
    assert usual_found(found([bulk.BlockState(0, 0, 1, 10, 3)] * 2, 3), 2) is None


def same_or_none(data: bytes) -> None:
    """Assert that each one-step parser returns None or the result of the general parser."""
    for usual, opcode, parse in (
        (usual_found(data, 2), bulk.Opcode.LOOKUP, bulk.parse_found),
        (usual_parts(data, 2), bulk.Opcode.GET, bulk.parse_same),
        (usual_results(data, 2), bulk.Opcode.PUT, bulk.parse_results),
    ):
        if usual is not None:
            assert usual == parse(*exact(data, opcode))


SAMPLE_FRAMES = (
    found([bulk.BlockState(0, 0, 1, 10, 3)] * 2, 2),
    placed(2, 1),
    uniform_parts(2, 1),
    uniform_parts(2, 2, generation=3),
    put_response([bulk.PutResult(1, None, 1, 5, ("a",), 2), bulk.PutResult(2, None, 1, 6, (), 2)]),
)
FRAMES = st.sampled_from(SAMPLE_FRAMES)


@given(FRAMES, st.data())
def test_one_step_parsers_return_none_after_a_bit_flip(data: bytes, draw: st.DataObject) -> None:
    bit = draw.draw(st.integers(0, 8 * len(data) - 1))
    mutated = bytearray(data)
    mutated[bit // 8] ^= 1 << bit % 8
    assert usual_found(bytes(mutated), 2) is None
    assert usual_parts(bytes(mutated), 2) is None
    assert usual_results(bytes(mutated), 2) is None


@given(FRAMES, st.data())
def test_mutated_frame_with_valid_checksums_parses_as_in_the_general_parsers(
    data: bytes, draw: st.DataObject
) -> None:
    """Change some bytes or the length, then recompute the checksums."""
    mutated = bytearray(data)
    for _ in range(draw.draw(st.integers(1, 4))):
        mutated[draw.draw(st.integers(0, len(mutated) - 1))] = draw.draw(st.integers(0, 255))
    end = draw.draw(st.integers(bulk.HEADER_BYTES, len(mutated) + 3))
    mutated = (mutated + bytes(3))[:end]
    mutated[56:60] = struct.pack("<I", crc32c(mutated[64:]))
    mutated[60:64] = struct.pack("<I", crc32c(mutated[:60]))
    try:
        same_or_none(bytes(mutated))
    except KvorumError as error:
        raise AssertionError("something was taken that the parsers refuse") from error
