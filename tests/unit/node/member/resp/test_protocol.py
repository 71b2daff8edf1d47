"""The parser against requests in arbitrary pieces, and the encoder against hiredis."""

import contextlib
import tracemalloc

import hiredis
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.core.errors import QuotaError, TooLargeError, UnavailableError
from kvorum.node.member.resp import protocol
from kvorum.node.member.resp.protocol import (
    CHUNK_BYTES,
    REQUEST_BYTES_MAX,
    Bulk,
    CommandError,
    Parser,
    ProtocolError,
    encode,
)

COMMANDS = st.lists(st.lists(st.binary(max_size=40), min_size=1, max_size=5), max_size=5)
NOISE = st.lists(
    st.sampled_from([b"*", b"$", b"\r\n", b"\n", b"1", b"2", b"-", b'"', b"'", b"\\", b" ", b"a"])
).map(b"".join)


def parse(data, piece_bytes=1 << 30):
    parser, found = Parser(), []
    for at in range(0, len(data), piece_bytes):
        parser.feed(data[at : at + piece_bytes])
        while request := parser.take():
            found.append([b"".join(request.value(n)) for n in range(len(request.words))])
    return found


@given(COMMANDS, st.integers(1, 50), st.integers(1, 50))
def test_requests_survive_any_fragmentation_and_chunk_size(commands, piece_bytes, chunk_bytes):
    data = b"".join(hiredis.pack_command(tuple(words)) for words in commands)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(protocol, "CHUNK_BYTES", chunk_bytes)
        assert parse(data, piece_bytes) == commands


@given(NOISE | st.binary(), st.integers(1, 9))
def test_malformed_input_parses_the_same_for_any_fragmentation(data, piece_bytes):
    def outcome(size):
        try:
            return parse(data, size)
        except ProtocolError as error:
            return str(error)

    assert outcome(piece_bytes) == outcome(1 << 30)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"PING\r\n", [b"PING"]),
        (b" \t\r\n", []),
        (b"*0\r\n", []),
        (b"*-1\r\n", []),
        (b"set  a\tb \n", [b"set", b"a", b"b"]),
        (b'a "" "\\x41\\n\\"\\q" x"y z"\n', [b"a", b"", b'A\n"q', b"xy z"]),
        (b"'it\\'s \\n'\n", [b"it's \\n"]),
    ],
)
def test_inline_and_empty_requests_are_parsed(line, words):
    assert parse(line) == [words]


@pytest.mark.parametrize(
    "data",
    [
        *(b'"a"b\n', b"'a\n", b'"a\\"\n', b"a" * 70_000, b"*" + b"1" * 40, b"*2147483648\r\n"),
        *(b"*1\r\n$-1\r\n", b"*1\r\n$+1\r\n", b"*1\r\n$536870913\r\n", b"*1\r\n$1\r\nab\r\n"),
    ],
    ids=lambda data: repr(data[:20]),
)
def test_malformed_request_raises_protocol_error(data):
    with pytest.raises(ProtocolError):
        parse(data)


def test_a_length_is_reported_before_its_bytes_and_an_oversize_request_is_not_kept():
    parser, piece = Parser(), bytes(CHUNK_BYTES)
    parser.feed(b"*2\r\n$%d\r\n" % CHUNK_BYTES)
    assert (parser.take(), parser.declared_bytes) == (None, CHUNK_BYTES + 64)
    parser.feed(piece + b"\r\n$%d\r\n" % REQUEST_BYTES_MAX)
    with contextlib.ExitStack() as stack:
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        for _ in range(REQUEST_BYTES_MAX // CHUNK_BYTES):
            assert (parser.take(), parser.declared_bytes) == (None, 0)
            parser.feed(piece)
        assert tracemalloc.get_traced_memory()[1] < 4 * CHUNK_BYTES
    parser.feed(b"\r\nPING\r\n")
    refused = parser.take()
    assert (refused.words, refused.size_bytes > REQUEST_BYTES_MAX) == ([], True)
    assert parser.take().words == [b"PING"]


@given(
    st.recursive(
        st.none() | st.integers(-(2**63) + 1, 2**63 - 1) | st.binary(),
        lambda inner: st.lists(inner) | st.dictionaries(st.binary(), inner),
        max_leaves=8,
    )
)
def test_hiredis_reads_what_is_encoded(reply):
    reader = hiredis.Reader()
    reader.feed(b"".join(encode(reply, 3)))
    assert reader.gets() == reply


@pytest.mark.parametrize(
    ("reply", "start"),
    [
        (None, b"$-1\r\n"),
        ({b"a": 1}, b"*2\r\n$1\r\na\r\n:1\r\n"),
        (Bulk([b"a", b"bc"]), b"$3\r\nabc\r\n"),
        (CommandError("ERR a\r\n+OK"), b"-ERR a  +OK\r\n"),
        (QuotaError("x"), b"-OOM x"),
        (UnavailableError("x"), b"-TRYAGAIN x"),
        (TooLargeError("x"), b"-ERR x"),
    ],
)
def test_replies_are_encoded_as_resp2(reply, start):
    assert b"".join(encode(reply, 2)).startswith(start)
