"""`SocketStream` transfers every byte in order for any split, in plain text and under TLS."""

from __future__ import annotations

import itertools
import math
import os
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import pytest
import trustme

from kvorum.client import Tls
from kvorum.client.config.settings import Transport
from kvorum.core.checksum import FrameSums, packed_checksums
from kvorum.core.errors import DeadlineError, UnavailableError
from kvorum.wire.connections.endpoints import Endpoint, connect
from kvorum.wire.connections.stream import SocketStream, Timeouts
from kvorum.wire.frames.header import HEADER_BYTES, Opcode
from kvorum.wire.stream import open_stream
from tests.unit.wire.connections.peer import timeouts
from tests.unit.wire.packing import pack_frame

BODY = b"answer"
HEAD = pack_frame(Opcode.PING, 1, BODY)[:HEADER_BYTES]

MIB = 1 << 20
PIECES_MAX = 1_024  # Linux's IOV_MAX


@contextmanager
def plain() -> Iterator[tuple[SocketStream, socket.socket]]:
    ours, theirs = socket.socketpair()
    stream = SocketStream(open_stream(ours), "n")
    theirs.settimeout(20)
    try:
        yield stream, theirs
    finally:
        stream.close()
        theirs.close()


@contextmanager
def encrypted() -> Iterator[tuple[SocketStream, socket.socket]]:
    ca = trustme.CA()
    server, client = ca.issue_cert("127.0.0.1"), ca.issue_cert("client@x")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.configure_cert(context)
    ca.configure_trust(context)
    context.verify_mode = ssl.CERT_REQUIRED
    accepted: list[socket.socket] = []
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def accept() -> None:
            connection, _ = listener.accept()
            connection.settimeout(20)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            accepted.append(context.wrap_socket(connection, server_side=True))

        thread = threading.Thread(target=accept)
        thread.start()
        tls = Tls(
            ca=ca.cert_pem.bytes(),
            cert=b"".join(blob.bytes() for blob in client.cert_chain_pems),
            key=client.private_key_pem.bytes(),
        )
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        stream = SocketStream(connect(Endpoint(Transport.TCP, address, tls), 20.0, "n"), "n")
        thread.join()
    try:
        yield stream, accepted[0]
    finally:
        stream.close()
        accepted[0].close()


BOTH = pytest.mark.parametrize("kind", [plain, encrypted])
Kind = Callable[[], AbstractContextManager[tuple[SocketStream, socket.socket]]]


@BOTH
def test_many_pieces_are_sent_in_order(kind: Kind) -> None:
    pieces = [os.urandom(size) for size in (1, 3 * MIB, 7, *range(1, PIECES_MAX + 50))]
    whole = b"".join(pieces)
    got = bytearray()
    with kind() as (stream, far):

        def read() -> None:
            while len(got) < len(whole):
                got.extend(far.recv(1 << 16))

        reader = threading.Thread(target=read)
        reader.start()
        stream.send([memoryview(piece) for piece in pieces], timeouts())
        reader.join()
    assert got == whole


@BOTH
def test_receive_scatters_into_many_buffers(kind: Kind) -> None:
    sizes = (1, 2 * MIB, 5, *range(1, PIECES_MAX + 50))
    whole = os.urandom(sum(sizes))
    buffers = [bytearray(size) for size in sizes]
    with kind() as (stream, far):
        writer = threading.Thread(target=far.sendall, args=(whole,))
        writer.start()
        stream.receive([memoryview(buffer) for buffer in buffers], timeouts())
        writer.join()
    assert b"".join(buffers) == whole


@BOTH
def test_receive_from_a_silent_peer_times_out(kind: Kind) -> None:
    with kind() as (stream, _):
        with pytest.raises(DeadlineError, match="no progress"):
            stream.receive([memoryview(bytearray(10))], timeouts(stall_s=0.03))
        assert not stream.open


def test_receive_with_an_expired_deadline_fails_at_once() -> None:
    with plain() as (stream, _), pytest.raises(DeadlineError, match="deadline exceeded"):
        stream.receive([memoryview(bytearray(10))], timeouts(end_s=-1.0))


def test_send_to_a_peer_that_does_not_read_times_out() -> None:
    with plain() as (stream, _), pytest.raises(DeadlineError, match="no progress"):
        stream.send([bytes(64 * MIB)], timeouts(stall_s=0.03))


@pytest.mark.parametrize("half", [0, 5])
def test_a_closed_connection_is_unavailable(half: int) -> None:
    with plain() as (stream, far):
        far.sendall(bytes(half))
        far.close()
        with pytest.raises(UnavailableError):
            stream.receive([memoryview(bytearray(10))], timeouts())
        assert not stream.open


@pytest.mark.parametrize("has_trailer", [False, True])
@BOTH
def test_a_request_that_outlasts_its_first_call_is_sent_whole(kind: Kind, has_trailer) -> None:
    data = memoryview(bytes(range(256)) * 65_536)
    sums = FrameSums((5, len(data) - 5)) if has_trailer else None
    expected = b"ask" + data + (packed_checksums([data], (5, len(data) - 5)) if sums else b"")
    with kind() as (stream, peer), peer.makefile("rb") as file:
        seen = []
        timer = threading.Timer(
            0.05, lambda: (seen.append(file.read(len(expected))), peer.sendall(HEAD + BODY))
        )
        timer.start()
        frame = stream.request([b"ask", data], len(expected), sums, timeouts(), 20.0)
        timer.join()
    assert (frame, seen == [expected]) == ((HEAD, BODY), True)


def test_the_idle_check_is_skipped_right_after_a_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: the check, a system call, is skipped only just after a response."""
    now = [100.0]
    monkeypatch.setattr("kvorum.wire.connections.stream._now", lambda: now[0])
    with plain() as (stream, far):
        far.sendall(HEAD + BODY)
        assert stream.frame_within(5.0) == (HEAD, BODY)
        far.sendall(b"x")
        assert stream.idle()
        now[0] += 1.0
        assert not stream.idle()


def test_a_stream_with_something_to_read_is_not_idle() -> None:
    with plain() as (stream, far):
        assert stream.idle()
        far.sendall(b"x")
        assert not stream.idle()


@pytest.mark.parametrize("wait_s", [1.0, 0.04, 20.0])
@BOTH
def test_a_wait_returns_the_frame(kind: Kind, wait_s: float) -> None:
    with kind() as (stream, peer):
        peer.sendall(HEAD + BODY)
        assert stream.frame_within(wait_s) == (HEAD, BODY)


@pytest.mark.parametrize("wait_s", [0.0, 0.01, 0.06])
@BOTH
def test_a_wait_that_times_out_leaves_the_stream_open(kind: Kind, wait_s: float) -> None:
    with kind() as (stream, peer):
        into = memoryview(bytearray(4))
        assert stream.frame_within(wait_s) is None
        assert stream.frame_within(wait_s) is None
        assert stream.open
        peer.sendall(b"late")
        stream.receive([into], timeouts())
        assert bytes(into) == b"late"


def test_wait_for_a_response_spans_several_time_slices() -> None:
    with plain() as (stream, peer):
        timer = threading.Timer(0.1, peer.sendall, (HEAD + BODY,))
        timer.start()
        assert stream.request([b"ask"], 3, None, timeouts(), 20.0) == (HEAD, BODY)
        timer.join()


def test_time_in_which_the_thread_did_not_run_is_not_a_stall(monkeypatch) -> None:
    """Method: the clock jumps by a minute at every reading, as if each wait ended in a pause."""
    clock = itertools.count(0.0, 60.0)
    monkeypatch.setattr("kvorum.wire.connections.stream._now", lambda: next(clock))
    with plain() as (stream, peer):
        timer = threading.Timer(0.05, peer.sendall, (b"late",))
        timer.start()
        stream.receive([memoryview(bytearray(4))], Timeouts(math.inf, 30.0))
        timer.join()
        assert stream.open


@BOTH
def test_a_wait_for_a_closed_peer_fails(kind: Kind) -> None:
    with kind() as (stream, peer):
        peer.close()
        with pytest.raises(UnavailableError):
            stream.frame_within(5.0)
        assert not stream.open


def test_send_concurrent_with_abort_is_still_encrypted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with encrypted() as (stream, theirs):
        monkeypatch.setattr(
            socket.socket, "shutdown", lambda *_: stream.send([b"a secret"], timeouts())
        )
        stream.abort()
        assert theirs.recv(100) == b"a secret"


def test_close_after_a_timed_out_send_resets_the_connection() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        stream = SocketStream(open_stream(socket.create_connection(listener.getsockname())), "n")
        theirs, _ = listener.accept()
    with pytest.raises(DeadlineError):
        stream.send([bytes(64 * MIB)], timeouts(0.1))
    stream.close()
    theirs.settimeout(20)
    with theirs, theirs.makefile("rb") as received, pytest.raises(ConnectionResetError):
        received.read()
