"""The native and the Python `Stream` behave alike, and each can talk to the other."""

from __future__ import annotations

import contextlib
import datetime as dt
import functools
import os
import random
import select
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import psutil
import pytest
import trustme

from kvorum import native
from kvorum.core.checksum import FrameSums, packed_checksums
from kvorum.system.tls_files import TlsMaterial
from kvorum.wire.frames.header import Opcode
from kvorum.wire.stream import PythonStream, open_stream, wait_ready
from tests.unit.wire.packing import pack_frame

DATA = memoryview(random.Random(3).randbytes(3 << 20))
needs_native = pytest.mark.skipif(not native.ENABLED, reason=native.DESCRIPTION)


def python(sock, tls=None, server_name=None):
    context = None if tls is None else tls.context(server_side=server_name is None)
    return PythonStream(sock, context, server_name)


EACH = pytest.mark.parametrize("kind", [pytest.param(open_stream, marks=needs_native), python])
PEERS = pytest.mark.parametrize("peer", [open_stream, python])
TLS = pytest.mark.parametrize("encrypted", [False, True])


@functools.cache
def authority(name):
    return authority("cluster").create_child_ca() if name == "child" else trustme.CA()


def material(*names, issuer="cluster", trusts="cluster", **options):
    leaf = authority(issuer).issue_cert(*names, **options)
    chain = b"".join(pem.bytes() for pem in leaf.cert_chain_pems)
    return TlsMaterial(authority(trusts).cert_pem.bytes(), chain, leaf.private_key_pem.bytes())


@functools.cache
def node():
    return material("node", "127.0.0.1")


@contextlib.contextmanager
def connected(client_kind, server_kind, client_tls=None, server_tls=None, name="node"):
    near, far = socket.socketpair()
    with near, far, contextlib.ExitStack() as stack:
        client = client_kind(near, client_tls, name if client_tls else None)
        stack.callback(client.close)
        server = server_kind(far, server_tls)
        stack.callback(server.close)
        for _ in range(3):
            waits = client.handshake(), server.handshake()
        assert waits == (0, 0)
        yield client, server


def pair(kind, peer, encrypted):
    tls = node() if encrypted else None
    return connected(kind, peer, tls, tls)


def pieces_of(view, draw):
    cuts = sorted(draw.randrange(len(view)) for _ in range(1_500))
    return [view[begin:end] for begin, end in zip([0, *cuts], [*cuts, len(view)], strict=True)]


@EACH
@PEERS
@TLS
def test_a_full_socket_loses_and_repeats_nothing(kind, peer, encrypted):
    draw, into, sizes = random.Random(4), memoryview(bytearray(len(DATA))), [1 << 20] * 3
    pieces, views = pieces_of(DATA, draw), pieces_of(into, draw)
    sent_sums, got_sums, sent, got, full = FrameSums(sizes), FrameSums(sizes), 0, 0, 0
    with pair(kind, peer, encrypted) as (sender, receiver):
        while got < len(DATA):
            try:
                while sent < len(DATA):
                    sent += sender.send(pieces, sent, sent_sums)
            except BlockingIOError:
                full += 1
            got += receiver.receive(views, got, got_sums)
    assert full
    assert into == DATA
    assert sent_sums.packed == got_sums.packed == packed_checksums([DATA], sizes)


@EACH
def test_a_slow_reader_shows_as_progress(kind):
    into, sent = memoryview(bytearray(64 << 10)), 0
    with pair(kind, kind, True) as (sender, receiver):
        sender.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16 << 10)
        for _ in range(20):
            sent += sender.send([DATA], sent)
            with contextlib.suppress(BlockingIOError):
                while receiver.receive([into]):
                    pass
    assert sent > 20 * 8_000


@needs_native
def test_a_retry_may_offer_fewer_bytes_than_are_encrypted():
    into, sent, got = memoryview(bytearray(len(DATA))), 0, 0
    with pair(open_stream, open_stream, True) as (sender, receiver):
        for size in [1 << 20, 1_000] * 1_000:
            with contextlib.suppress(BlockingIOError):
                sent += sender.send([DATA[sent : sent + size]]) if sent < len(DATA) else 0
            with contextlib.suppress(BlockingIOError):
                got += receiver.receive([into], got) if got < len(DATA) else 0
    assert into == DATA


@EACH
@TLS
def test_a_wait_fills_the_buffers_while_another_thread_sends(kind, encrypted):
    into = memoryview(bytearray(len(DATA)))
    with pair(kind, kind, encrypted) as (sender, receiver):
        with pytest.raises(BlockingIOError):
            receiver.receive([into], 0, None, 0.002, True, 0.0002)
        thread = threading.Thread(target=sender.send, args=([DATA], 0, None, 60.0))
        thread.start()
        assert receiver.receive([into], 0, None, 60.0, True) == len(DATA)
        thread.join()
    assert into == DATA


@EACH
@TLS
def test_the_end_of_the_stream_comes_after_its_last_bytes(kind, encrypted):
    into = memoryview(bytearray(50_000))
    with pair(kind, kind, encrypted) as (sender, receiver):
        sender.send([DATA[:40_000]])
        sender.socket.shutdown(socket.SHUT_WR)
        assert receiver.receive([into[:10]]) == 10
        assert receiver.pending() or wait_ready(receiver.socket, select.POLLIN, 0)
        assert receiver.receive([into], 10, None, 5.0, True) == 39_990
        assert receiver.receive([into]) == 0


@EACH
def test_a_forged_record_fails_after_the_bytes_before_it(kind):
    into = memoryview(bytearray(100))
    with pair(open_stream, kind, True) as (sender, receiver):
        sender.send([b"genuine"])
        socket.socket.send(sender.socket, b"\x17\x03\x03\x00\x20" + bytes(32))
        assert receiver.receive([into], 0, None, 5.0, True) == 7
        assert receiver.pending()
        with pytest.raises(OSError, match=r"bad record mac|record layer failure"):
            receiver.receive([into])
    assert into[7:] == bytes(93)


PAST = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
REJECTED = {
    "another name": lambda: (node(), node(), "other"),
    "another address": lambda: (node(), node(), "127.0.0.2"),
    "a subdomain pattern": lambda: (node(), material("a.example.org"), ".example.org"),
    "no name": lambda: (node(), node(), ""),
    "a partial wildcard": lambda: (node(), material("x", common_name="n*.a.org"), "no.a.org"),
    "a server of another CA": lambda: (node(), material("node", issuer="other"), "node"),
    "an expired server": lambda: (node(), material("node", not_after=PAST), "node"),
    "a client of another CA": lambda: (material("w", issuer="other"), node(), "node"),
    "an expired client": lambda: (material("w", not_after=PAST), node(), "node"),
    "no client certificate": lambda: (TlsMaterial(node().ca), node(), "node"),
    "the system's CAs": lambda: (TlsMaterial(None, node().cert, node().key), node(), "node"),
    "a server that trusts only an intermediate": lambda: (
        material("w", issuer="child"), material("node", trusts="child"), "node",
    ),
}  # fmt: skip
ACCEPTED = {
    "an address": lambda: (node(), node(), "127.0.0.1"),
    "a wildcard": lambda: (node(), material("*.a.org"), "node.a.org"),
    "an international name": lambda: (node(), material("bücher.org"), "bücher.org"),
    "chains": lambda: (material("w", issuer="child"), material("node", issuer="child"), "node"),
    "a client that trusts only an intermediate": lambda: (
        material("w", trusts="child"), material("node", issuer="child"), "node",
    ),
    "a bundle with comments": lambda: (
        TlsMaterial("# Zürich\n".encode() + authority("other").cert_pem.bytes() + node().ca * 2,
                    node().cert, node().key), node(), "node",
    ),
}  # fmt: skip


@EACH
@pytest.mark.parametrize("case", REJECTED)
def test_rejected_peers(kind, case):
    with (
        pytest.raises((OSError, ValueError), match=r"(?i)certificate|name|idna"),
        connected(kind, kind, *REJECTED[case]()),
    ):
        pass


@EACH
@pytest.mark.parametrize("case", ACCEPTED)
def test_accepted_peers(kind, case):
    with connected(kind, kind, *ACCEPTED[case]()) as (client, server):
        client.send([b"x"])
        assert server.receive([memoryview(bytearray(1))]) == 1


@EACH
@pytest.mark.parametrize("newest", ["TLSv1_2", "TLSv1_3"])
def test_the_newest_common_version_is_used(kind, newest):
    def limited(sock, tls, server_name):
        context = tls.context()
        context.maximum_version = ssl.TLSVersion[newest]
        return PythonStream(sock, context, server_name)

    with connected(limited, kind, node(), node()) as (client, _):
        assert client.socket.version() == newest.replace("_", ".")


@EACH
@pytest.mark.parametrize("field", ["ca", "cert", "key"])
@pytest.mark.parametrize("damage", ["text", "truncated", "foreign"])
def test_unusable_files_are_rejected(kind, field, damage):
    files = {"ca": node().ca, "cert": node().cert, "key": node().key}
    foreign = getattr(material("x"), "key" if field == "ca" else field)
    files[field] = {"text": b"text", "truncated": files[field][:-90], "foreign": foreign}[damage]
    with socket.socket() as sock, pytest.raises((OSError, ValueError)):
        kind(sock, TlsMaterial(**files))


@needs_native
def test_a_stream_is_closed_only_after_the_call_that_uses_it():
    """Goal: its descriptor cannot be reused, nor its TLS state shared, under a running call."""
    into = memoryview(bytearray(1))
    with pair(open_stream, open_stream, True) as (client, server):

        def receive():
            with contextlib.suppress(RuntimeError):
                client.receive([into], 0, None, 60.0)

        while True:
            thread = threading.Thread(target=receive)
            thread.start()
            try:
                while thread.is_alive():
                    client.handshake()
            except RuntimeError:
                break
        client.close()
        assert client.socket.fileno() >= 0
        server.send([b"x"])
        thread.join()
        assert (into, client.socket.fileno()) == (b"x", -1)
        with pytest.raises(OSError, match="Bad file descriptor"):
            client.send([b"x"])


@EACH
@pytest.mark.parametrize("is_tls", [False, True])
def test_a_request_sends_its_trailer_and_returns_the_response(kind, is_tls):
    response = pack_frame(Opcode.GET, 1, DATA[:20_000], payload_bytes=5)
    sums, seen = FrameSums((3, 4)), memoryview(bytearray(4 + 7 + 8))
    with pair(kind, kind, is_tls) as (client, server):
        assert client.request([b"head", b"abc", b"defg"], sums, 0.002, 0.0) == (len(seen), None)
        assert server.receive([seen], 0, None, 60.0, True) == len(seen)
        assert seen == b"headabcdefg" + packed_checksums([memoryview(b"abcdefg")], (3, 4))
        server.send([response[:70]], 0, None, 60.0)
        assert client.receive_frame(0.002, 0.0) is None
        server.send([response[70:], b"12345"], 0, None, 60.0)
        assert client.request([b"next"], None, 60.0, 0.0) == (4, (response[:64], response[64:]))
        assert client.receive([seen[:5]], 0, None, 60.0, True) == 5
        assert (seen[:5], client.pending()) == (b"12345", False)
        assert server.receive([seen[:4]], 0, None, 60.0, True) == 4
        server.close()
        with pytest.raises(EOFError):
            client.receive_frame(60.0, 0.0)


@EACH
def test_a_request_that_is_not_read_reports_how_much_it_sent(kind):
    with pair(kind, kind, False) as (client, _):
        sent, frame = client.request([b"head", *[DATA] * 16], None, 0.002, 0.0)
    assert (4 < sent < 16 * len(DATA), frame) == (True, None)


def thread_priorities():
    found = set()
    for task in psutil.Process().threads():
        with contextlib.suppress(ProcessLookupError):
            found.add((os.sched_getscheduler(task.id), os.getpriority(os.PRIO_PROCESS, task.id)))
    return found


@needs_native
@TLS
@pytest.mark.parametrize("direction", ["send", "receive"])
def test_large_transfers_keep_the_priority_of_the_process(direction, encrypted):
    """At a lower priority they get little CPU on an engine's busy host.

    The peer moves half of the bytes, so the transfer is running while priorities are read.
    """
    data = random.Random(0).randbytes(6 << 20)
    target, is_send = memoryview(bytearray(len(data))), direction == "send"
    tls = (material("client"), node()) if encrypted else ()

    def transfer(stream):
        if is_send:
            return stream.send([data], 0, None, 60.0)
        return stream.receive([target], 0, None, 60.0, True)

    def serve(stream, start):
        half = slice(start, start + len(data) // 2)
        if is_send:
            stream.receive([target[half]], 0, None, 60.0, True)
        else:
            stream.send([data[half]], 0, None, 60.0)

    with connected(open_stream, open_stream, *tls) as (near, far), ThreadPoolExecutor(1) as pool:
        running = pool.submit(transfer, near)
        serve(far, 0)
        priorities = thread_priorities()
        serve(far, len(data) // 2)
        assert running.result() == len(data)
    assert bytes(target) == data
    assert priorities == {(os.sched_getscheduler(0), os.nice(0))}


def test_more_large_transfers_than_cpus_all_complete():
    data, count = random.Random(0).randbytes(3 << 20), 8

    def move(transfer, view):
        done = 0
        while done < len(view):
            done += transfer([view], done, None, 30.0)
        return view

    with ExitStack() as stack, ThreadPoolExecutor(2 * count) as pool:
        futures = []
        for _ in range(count):
            near, far = (stack.enter_context(closing(open_stream(s))) for s in socket.socketpair())
            futures.append(pool.submit(move, near.send, data))
            futures.append(pool.submit(move, far.receive, memoryview(bytearray(len(data)))))
        assert all(bytes(future.result()) == data for future in futures)
