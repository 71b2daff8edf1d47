"""The C reactor and the Python one give the same events and bytes, with and without threads."""

from __future__ import annotations

import contextlib
import gc
import os
import random
import select
import socket
import time
import weakref

import pytest

from kvorum import native
from kvorum.core.checksum import FrameSums, packed_checksums
from kvorum.node.bulk.connections.reactor import UNSENT_HEAD_BYTES_MAX, PythonReactor
from kvorum.node.runtime.arena import Arena
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.session import ARENA_HEAD_BYTES
from kvorum.wire.stream import PythonStream
from tests.fuzz import connections
from tests.unit.wire.packing import pack_frame

MIB = 1 << 20
DATA = random.Random(21).randbytes(8 * MIB)
HAS_THREADS = native.ENABLED and len(os.sched_getaffinity(0)) > 1


class Rig:
    """One channel, and the socket of its peer."""

    def __init__(self, kind, copies):
        self.has_threads = kind == "threads"
        self.arena = Arena(len(DATA))
        self.arena.view(0, len(DATA))[:] = DATA
        is_python = kind == "python"
        make = PythonReactor if is_python else native.extension.Reactor
        memory, threads = self.arena.view(0, len(DATA)), 2 * self.has_threads
        self.reactor = make(memory, self.arena.file, ARENA_HEAD_BYTES, threads)
        near, self.peer = socket.socketpair()
        self.peer.setblocking(False)
        stream = (PythonStream if is_python else native.extension.Stream)(near)
        self.channel = self.reactor.add(stream, "owner", copies=copies)
        self.frames, self.notices = [], 0
        self.unsent, self.received, self.has_ended = b"", bytearray(), False

    def run_until(self, is_done, reads=True):
        """Poll only when the reactor's descriptor is readable, as the event loop does."""
        deadline = time.monotonic() + 30
        while not is_done():
            assert time.monotonic() < deadline
            with contextlib.suppress(BlockingIOError):
                if self.unsent:
                    self.unsent = memoryview(self.unsent)[self.peer.send(self.unsent) :]
            with contextlib.suppress(BlockingIOError):
                if reads:
                    self.received += (data := self.peer.recv(MIB))
                    self.has_ended = not data
            if select.select([self.reactor.fileno()], [], [], 0.001)[0]:
                for owner, frame in self.reactor.poll():
                    assert owner == "owner"
                    self.frames += [frame] if frame else []
                    self.notices += frame is None

    def settle(self, reads=True):
        turns = iter(range(20))
        self.run_until(lambda: next(turns, None) is None, reads)


@pytest.fixture(params=["python", "native", "threads"])
def make_rig(request):
    if request.param != "python" and not native.ENABLED:
        pytest.skip(native.DESCRIPTION)
    if request.param == "threads" and not HAS_THREADS:
        pytest.skip("one CPU")
    rigs = []
    yield lambda copies=False: rigs.append(Rig(request.param, copies)) or rigs[-1]
    for rig in rigs:
        rig.reactor.close()
        rig.peer.close()
        rig.arena.close()


def frame(request_id, body=b"", payload_bytes=0):
    return pack_frame(Opcode.PUT, request_id, body, payload_bytes=payload_bytes)


def test_frames_of_any_size_arrive_whole_and_in_order(make_rig):
    rig = make_rig()
    sent = [frame(at, DATA[:size]) for at, size in enumerate([0, 1, 16_320, MIB, 5] + [3] * 200)]
    rig.unsent = b"".join(sent)
    rig.run_until(lambda: len(rig.frames) == len(sent))
    assert [head + body for head, body in rig.frames] == sent
    assert (rig.channel.received_bytes, rig.channel.is_within_frame) == (sum(map(len, sent)), False)


def test_an_invalid_header_is_delivered_without_trusting_its_lengths(make_rig):
    rig = make_rig()
    damaged = bytearray(frame(1, b"body", 500)[:64])
    damaged[9] ^= 1
    rig.unsent = bytes(damaged) + frame(2)
    rig.run_until(lambda: len(rig.frames) == 2)
    assert rig.frames == [(damaged, b""), (frame(2), b"")]


@pytest.mark.parametrize("size", [10, 100_000, 6 * MIB])
def test_payload_waits_for_its_targets_and_is_checksummed(make_rig, size):
    rig = make_rig()
    rig.unsent = frame(1, b"b", size + 70_000) + DATA[: size + 70_000] + frame(2)
    rig.run_until(lambda: rig.frames)
    rig.settle()
    assert (len(rig.frames), rig.channel.is_within_frame) == (1, True)
    with pytest.raises(ValueError, match="more bytes"):
        rig.channel.discard(size + 70_001)
    into, sums = memoryview(bytearray(size)), FrameSums((3, size - 3))
    if not rig.channel.receive([into[:7], into[7:]], sums):
        rig.run_until(lambda: rig.notices)
    assert not rig.channel.is_receiving
    assert into == DATA[:size]
    assert sums.packed == packed_checksums([into], (3, size - 3))
    rig.channel.discard(70_000)
    rig.run_until(lambda: len(rig.frames) == 2)
    assert rig.frames[1] == (frame(2), b"")
    assert bool(rig.reactor.thread_transfers) == (rig.has_threads and size > MIB)


def test_an_abandoned_receive_writes_no_further_byte(make_rig):
    rig, into = make_rig(), memoryview(bytearray(4 * MIB))
    rig.unsent = frame(1, b"", 5 * MIB) + DATA[:MIB]
    rig.run_until(lambda: rig.frames)
    assert not rig.channel.receive([into], None)
    rig.run_until(lambda: rig.channel.received_bytes == 64 + MIB)
    rig.channel.discard(MIB)
    rig.unsent = DATA[MIB : 5 * MIB] + frame(2)
    rig.run_until(lambda: len(rig.frames) == 2)
    assert into == DATA[:MIB] + bytes(3 * MIB)


@pytest.mark.parametrize("copies", [False, True])
def test_heads_and_arena_ranges_are_sent_in_order(make_rig, copies):
    rig = make_rig(copies)
    runs = [(100, 10), (110, 5), (0, 0), (4 * MIB, 4 * MIB), (7, 1)]
    expected = b"head" + b"".join(DATA[at : at + size] for at, size in runs) + b"next"
    assert rig.channel.send(b"head", iter(runs)) == len(expected) - 4
    assert rig.channel.send(memoryview(b"next")) == len(expected)
    rig.settle(reads=False)
    assert rig.channel.is_sending
    assert (rig.channel.delivered_bytes() <= 0) != copies
    rig.run_until(lambda: len(rig.received) == len(expected) and rig.notices)
    assert rig.received == expected
    assert rig.channel.delivered_bytes() == rig.channel.sent_bytes == len(expected)
    assert bool(rig.reactor.thread_transfers) == rig.has_threads
    with pytest.raises(ValueError, match="arena"):
        rig.channel.send(b"head", [(len(DATA), 1)])


def test_queued_frames_are_sent_in_order_with_the_next_one(make_rig):
    rig = make_rig()
    expected = b"a" + DATA[:MIB] + b"b" + DATA[7:9] + b"c"
    assert rig.channel.queue(b"a", [(0, MIB)]) == 1 + MIB
    rig.channel.queue(b"b", [(7, 2)])
    assert rig.channel.send(b"c") == len(expected)
    rig.run_until(lambda: len(rig.received) == len(expected))
    assert rig.received == expected


def test_requests_arrive_during_a_stalled_send_until_too_many_responses_wait(make_rig):
    rig = make_rig()
    rig.channel.send(b"head", [(0, len(DATA))])
    rig.unsent = frame(1)
    rig.run_until(lambda: rig.frames, reads=False)
    rig.channel.send(bytes(UNSENT_HEAD_BYTES_MAX))
    rig.unsent = frame(2)
    rig.settle(reads=False)
    assert len(rig.frames) == 1
    assert not select.select([rig.reactor.fileno()], [], [], 0)[0], "the event loop would spin"
    rig.run_until(lambda: len(rig.frames) == 2)


def test_descriptors_travel_with_the_first_byte_and_are_closed(make_rig):
    rig = make_rig()
    reader, writer = os.pipe()
    rig.channel.send(b"head", (), (writer,))
    rig.run_until(lambda: not rig.channel.is_sending, reads=False)
    data, (copy,), _, _ = socket.recv_fds(rig.peer, 10, 4)
    os.close(copy)
    assert (data, os.read(reader, 1)) == (b"head", b"")
    os.close(reader)


def test_finish_sends_the_queue_and_discards_input_until_the_peer_closes(make_rig):
    rig = make_rig()
    rig.channel.send(b"head", [(0, 3 * MIB)])
    rig.channel.finish()
    rig.unsent = frame(1) + DATA
    rig.run_until(lambda: rig.has_ended and not rig.unsent)
    assert (len(rig.received), rig.frames) == (4 + 3 * MIB, [])
    rig.peer.shutdown(socket.SHUT_WR)
    rig.run_until(lambda: rig.channel.error)
    assert isinstance(rig.channel.error, EOFError)


def test_closing_during_a_transfer_releases_the_buffers(make_rig):
    rig, into = make_rig(), bytearray(4 * MIB)
    rig.unsent = frame(1, b"", 4 * MIB) + DATA[:MIB]
    rig.run_until(lambda: rig.frames)
    rig.channel.receive([memoryview(into)], None)
    rig.settle()
    rig.channel.close()
    rig.channel.close()
    into.clear()  # raises while a view exists
    assert (rig.reactor.poll(), rig.reactor.offloaded) == ([], 0)


class Holder(bytearray):
    """A buffer that can be part of a cycle."""


def test_a_cycle_through_the_error_of_a_closed_channel_is_collected(make_rig):
    rig, holder = make_rig(), Holder()
    rig.peer.close()
    rig.run_until(lambda: rig.channel.error, reads=False)
    holder.channel, rig.channel.error.holder = rig.channel, holder
    rig.channel.close()
    reference = weakref.ref(holder)
    del holder, rig.channel
    gc.collect()
    assert reference() is None


@pytest.mark.skipif(not native.ENABLED, reason=native.DESCRIPTION)
def test_a_cycle_through_a_streams_socket_is_collected():
    class Socket(socket.socket):
        pass

    with Socket() as near:
        near.stream = native.extension.Stream(near)
    reference = weakref.ref(near)
    del near
    gc.collect()
    assert reference() is None


@pytest.mark.skipif(not native.ENABLED, reason=native.DESCRIPTION)
def test_an_abandoned_reactor_is_closed_and_collected_during_its_transfers():
    """Method: every object that the reactor and its channel hold refers back to them."""
    arena, owner, head, target = Holder(MIB), Holder(), Holder(DATA), Holder(4 * MIB)
    near, peer = socket.socketpair()
    with near, peer:
        reactor = native.extension.Reactor(arena, -1, 0, 2)
        channel = reactor.add(native.extension.Stream(near), owner, copies=True)
        peer.send(frame(1, b"", len(target)) + b"start")
        assert reactor.poll()
        sums = FrameSums((len(target),))
        assert not channel.receive([memoryview(target)], sums)
        channel.send(head)
        arena.channel = owner.channel = head.channel = target.channel = channel
        references = [weakref.ref(one) for one in (arena, owner, head, target)]
        del arena, owner, head, target, reactor, channel
        gc.collect()
        assert [reference() for reference in references] == [None] * 4
        assert near.fileno() == -1


@pytest.mark.slow
@pytest.mark.smoke
def test_random_connections_get_the_right_responses():
    """`make fuzz` is the long form."""
    outcomes = connections.run(seed=1, connections=24)
    assert all(outcomes[name] for name in ("intact", "damaged", "blocks read", "error"))
    assert bool(outcomes["thread transfers"]) == HAS_THREADS


@pytest.mark.skipif(not native.ENABLED, reason=native.DESCRIPTION)
def test_requests_precede_a_long_step_but_do_not_starve_it():
    """Method: before each poll, a request arrives and the long frame's socket has room."""
    rig = Rig("native", copies=True)
    near, asking = socket.socketpair()
    with asking, rig.peer, contextlib.closing(rig.arena), contextlib.closing(rig.reactor):
        rig.reactor.add(native.extension.Stream(near), "asking", copies=True)
        rig.channel.send(frame(1), [(0, len(DATA))])
        has_stepped = []
        for number in range(4):
            with contextlib.suppress(BlockingIOError):
                while rig.peer.recv(MIB):
                    pass
            asking.send(frame(number))
            sent_bytes = rig.channel.sent_bytes
            assert [owner for owner, request in rig.reactor.poll() if request] == ["asking"]
            has_stepped.append(rig.channel.sent_bytes > sent_bytes)
        assert has_stepped == [False, True, False, True]
