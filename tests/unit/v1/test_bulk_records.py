"""Bursts over real TLS: many records a call, and none lost or doubled when the socket is full."""

from __future__ import annotations

import contextlib
import random
import socket
import ssl
from collections.abc import Iterator

import pytest
import trustme

from kvorum.v1.bulk.tls_records import BURST_BYTES, RECORD_BYTES, burst

DATA = memoryview(random.Random(3).randbytes(3 << 20))
Ends = tuple[ssl.SSLSocket, ssl.SSLSocket]


@pytest.fixture
def ends() -> Iterator[Ends]:
    authority = trustme.CA()
    serving, calling = map(ssl.SSLContext, (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT))
    authority.issue_cert("node").configure_cert(serving)
    authority.configure_trust(calling)
    near, far = socket.socketpair()
    with (
        serving.wrap_socket(near, server_side=True, do_handshake_on_connect=False) as sender,
        calling.wrap_socket(far, server_hostname="node", do_handshake_on_connect=False) as receiver,
    ):
        for end in (receiver, sender) * 3:
            end.setblocking(False)
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
        yield sender, receiver


def test_one_call_moves_many_records_across_pieces(ends: Ends) -> None:
    sender, receiver = ends
    size = 4 * RECORD_BYTES
    into = memoryview(bytearray(2 * size))
    assert burst(sender.send, [DATA[:40_000], b"", DATA[40_000:size]]) == size
    assert burst(receiver.recv_into, [into[:7], into[7:]]) == size
    assert into[:size] == DATA[:size]
    with pytest.raises(BlockingIOError):
        burst(receiver.recv_into, [into])


def test_a_full_socket_loses_and_doubles_nothing(ends: Ends) -> None:
    sender, receiver = ends
    into, sent, got, full = memoryview(bytearray(len(DATA))), 0, 0, 0
    while got < len(DATA):
        try:
            while sent < len(DATA):
                sent += burst(sender.send, [DATA[sent:]])
        except BlockingIOError:
            full += 1
        got += burst(receiver.recv_into, [into[got:]])
    assert full
    assert into == DATA


def test_the_end_of_the_stream_comes_after_its_last_bytes(ends: Ends) -> None:
    sender, receiver = ends
    burst(sender.send, [DATA[: 2 * RECORD_BYTES]])
    sender.shutdown(socket.SHUT_WR)
    into = memoryview(bytearray(len(DATA)))
    assert burst(receiver.recv_into, [into]) == 2 * RECORD_BYTES
    assert burst(receiver.recv_into, [into]) == 0


def test_a_burst_ends_though_the_peer_keeps_up() -> None:
    assert burst(lambda _: RECORD_BYTES, [DATA]) == BURST_BYTES
