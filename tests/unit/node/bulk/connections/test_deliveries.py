"""Deliveries: a read grant lasts until delivery, because the kernel references the arena."""

from __future__ import annotations

import asyncio
import random

from kvorum.node.bulk.connections.deliveries import READ_BYTES_PER_S_MIN, Deliveries, SendfilePins
from kvorum.node.bulk.connections.jobs import OutgoingFrame
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.reads import pack_read
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import item, running, wanted

DATA = random.Random(13).randbytes(100_000)


class Sender:
    """`Deliveries` on a fake channel; the test sets how many bytes are sent and delivered."""

    def __init__(self, pinned_bytes_max=None):
        self.queued = self.sent_bytes = self.delivered = self.charged = 0
        self.ended = []
        self.pins = pinned_bytes_max and SendfilePins(
            self.uncharge, pinned_bytes_max, self.ended.append
        )
        self.deliveries = Deliveries(self, self.end_read, self.pins)

    @property
    def is_sending(self):
        return self.sent_bytes < self.queued

    def send(self, head, runs, _):
        self.queued += len(head) + sum(size for _, size in runs)
        return self.queued

    def delivered_bytes(self):
        return self.delivered

    def uncharge(self, _, size):
        self.charged -= size

    def end_read(self, grant_id, size):
        self.uncharge(grant_id, size)
        self.ended.append(grant_id)

    def respond(self, grant_id, size):
        self.charged += size
        self.deliveries.send(OutgoingFrame(b"head", [(0, size)], grant_id, size))

    def deliver_all(self):
        self.sent_bytes = self.delivered = self.queued
        self.deliveries.release_delivered()


def test_grants_end_in_order_after_delivery():
    sender = Sender()
    sender.respond(1, 30)
    sender.respond(2, 5)
    sender.sent_bytes, sender.delivered = 43, 33
    assert sender.deliveries.release_delivered()
    assert (sender.ended, sender.deliveries.undelivered_bytes) == ([], 35)
    sender.delivered = 34
    assert sender.deliveries.release_delivered()
    assert not sender.deliveries.release_delivered()
    assert (sender.ended, sender.deliveries.undelivered_bytes) == ([1], 5)
    sender.deliveries.close()
    assert sender.ended == [1, 2]


def test_on_done_is_called_when_a_frame_is_sent_or_never_will_be():
    sender, done = Sender(), []
    for name in "ab":
        sender.deliveries.send(OutgoingFrame(b"head", on_done=lambda name=name: done.append(name)))
    sender.sent_bytes = 7
    sender.deliveries.release_sent()
    assert done == ["a"]
    sender.deliveries.close()
    assert done == ["a", "b"]


async def test_grant_is_held_until_the_reader_consumes_the_bytes():
    """Goal: over a Unix socket, memory is not reused while its bytes wait to be read."""
    async with running() as rig:
        client = await rig.client("unix")
        one = item(DATA)
        await rig.call(client.put, one, payload=DATA)
        client.send(Opcode.GET, pack_read([wanted(one)]), count=1)
        await eventually_async(lambda: rig.server.status()["bytes_out"] > len(DATA))
        await asyncio.sleep(0.1)
        assert rig.fake_node.open_grants == 1
        reply = await rig.call(client.receive)
        assert reply.payload == DATA
        await rig.settled()


def test_trickling_reader_is_eventually_stuck():
    """Goal: a trickle holds memory for at most 10 s plus its transfer time at the minimum rate."""
    sender, stuck = Sender(), []
    sender.respond(1, 2 * READ_BYTES_PER_S_MIN)
    for second in range(30):
        sender.sent_bytes += 1
        stuck.append(sender.deliveries.is_stuck(float(second), 10.0))
    assert stuck.index(True) == 10 + 2 + 1


def test_slow_reader_that_completes_frames_is_not_stuck():
    sender = Sender()
    for second in range(100):
        sender.respond(second + 1, 100)
        sender.sent_bytes = sender.queued
        assert not sender.deliveries.is_stuck(float(second), 10.0)
        sender.deliver_all()


def test_a_response_after_unchecked_idle_time_is_not_a_stall():
    sender = Sender()
    assert not sender.deliveries.is_stuck(0.0, 10.0)
    sender.respond(1, 10)
    sender.sent_bytes = sender.queued
    assert not sender.deliveries.is_stuck(1_000.0, 10.0)


def test_a_response_in_flight_at_the_first_check_is_not_a_stall():
    sender = Sender()
    sender.respond(1, 10)
    sender.sent_bytes = sender.queued
    assert not sender.deliveries.is_stuck(1_000.0, 10.0)
    assert sender.deliveries.is_stuck(1_011.0, 10.0)


def test_delivered_bytes_stay_pinned_until_the_next_peer_frame():
    sender = Sender(pinned_bytes_max=50)
    sender.respond(1, 30)
    sender.deliver_all()
    assert (sender.ended, sender.charged, sender.pins.held) == ([], 0, 30)
    sender.deliveries.release_delivered(sender.sent_bytes)
    assert (sender.ended, sender.pins.held) == ([1], 0)


def test_peer_frame_does_not_release_undelivered_bytes():
    sender = Sender(pinned_bytes_max=50)
    sender.respond(1, 30)
    sender.sent_bytes = sender.queued
    sender.deliveries.release_delivered(sender.sent_bytes)
    assert (sender.ended, sender.charged) == ([], 30)
    sender.delivered = sender.queued
    sender.deliveries.release_delivered(sender.sent_bytes)
    assert sender.ended == [1]


def test_pin_ends_at_the_second_expiry_check_or_immediately_over_the_limit():
    sender = Sender(pinned_bytes_max=50)
    sender.respond(1, 30)
    sender.respond(2, 30)
    sender.deliver_all()
    assert (sender.ended, sender.pins.held, sender.charged) == ([2], 30, 0)
    sender.deliveries.expire()
    assert sender.ended == [2]
    sender.deliveries.expire()
    assert (sender.ended, sender.pins.held) == ([2, 1], 0)


def test_closing_releases_pins():
    sender = Sender(pinned_bytes_max=50)
    sender.respond(1, 30)
    sender.deliver_all()
    sender.deliveries.close()
    assert (sender.ended, sender.pins.held) == ([1], 0)
