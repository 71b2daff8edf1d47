"""SendfilePins: delivered bytes stay pinned until the peer's next frame, within limits."""

from __future__ import annotations

from kvorum.node.bulk.limits import ByteLimit
from kvorum.node.bulk.outbox import Counters, Outbox, OutgoingFrame, SendfilePins
from tests.unit.node.bulk.test_outbox import Kernel


class PinningOutbox:
    """An outbox that pins at most 50 bytes."""

    def __init__(self) -> None:
        self.kernel = Kernel()
        self.kernel.free_space = 1_000
        self.granted = ByteLimit("granted", 100)
        self.ended: list[int] = []
        self.pins = SendfilePins(self._uncharge, 50, self.ended.append)
        self.box = Outbox(self.kernel, self._end, Counters(), self.pins)  # type: ignore[arg-type]

    def _uncharge(self, grant_id: int, size: int) -> None:  # noqa: ARG002  # there is one reader
        self.granted.held -= size

    def _end(self, grant_id: int, size: int) -> None:
        self._uncharge(grant_id, size)
        self.ended.append(grant_id)

    def send(self, grant_id: int, size: int) -> None:
        self.granted.held += size
        self.box.push(OutgoingFrame(b"head", [(0, size)], grant_id, size))
        while self.box.frames:
            self.box.send(1_000)


def test_delivered_bytes_stay_pinned_until_the_next_peer_frame() -> None:
    sender = PinningOutbox()
    sender.send(1, 30)
    sender.kernel.flying = 0
    sender.box.reap()
    assert (sender.ended, sender.granted.held, sender.pins.held) == ([], 0, 30)
    sender.box.on_peer_frame()
    sender.box.reap()
    assert (sender.ended, sender.pins.held) == ([1], 0)


def test_peer_frame_does_not_release_undelivered_bytes() -> None:
    sender = PinningOutbox()
    sender.send(1, 30)
    sender.box.on_peer_frame()
    sender.box.reap()
    assert (sender.ended, sender.granted.held) == ([], 30)
    sender.kernel.flying = 0
    sender.box.on_peer_frame()
    sender.box.reap()
    assert sender.ended == [1]


def test_pin_ends_at_the_second_expiry_check_or_immediately_over_the_limit() -> None:
    sender = PinningOutbox()
    sender.send(1, 30)
    sender.send(2, 30)
    sender.kernel.flying = 0
    sender.box.reap()
    assert (sender.ended, sender.pins.held, sender.granted.held) == ([2], 30, 0)
    sender.box.expire()
    assert sender.ended == [2]
    sender.box.expire()
    assert (sender.ended, sender.pins.held) == ([2, 1], 0)


def test_closing_the_outbox_releases_pins() -> None:
    sender = PinningOutbox()
    sender.send(1, 30)
    sender.kernel.flying = 0
    sender.box.reap()
    sender.box.close()
    assert (sender.ended, sender.pins.held, sender.box.has_pins) == ([1], 0, False)
