"""IPC framing: the same messages are decoded however the stream is split."""

from __future__ import annotations

import random
import socket

import pytest

from kvorum.core.errors import InternalError, TooLargeError
from kvorum.node.ipc import codec
from kvorum.node.ipc.codec import FrameReader, frame, receive_frame

RANDOM = random.Random(5)
MESSAGES = [(i, 2**63 + i, RANDOM.randbytes(size)) for i, size in enumerate((0, 1, 70_000, 13, 0))]
STREAM = b"".join(frame(*message) for message in MESSAGES)


@pytest.mark.parametrize("seed", range(20))
def test_messages_survive_any_split_of_the_stream(seed: int) -> None:
    """Method: pieces of random sizes, many of one byte."""
    cuts, inbox, got, start = random.Random(seed), FrameReader(), [], 0
    while start < len(STREAM):
        end = start + cuts.choice((1, 1, 2, 12, 13, 14, 5_000, 100_000))
        got += list(inbox.take(STREAM[start:end]))
        start = end
    assert got == MESSAGES


def test_receive_frame_reads_exactly_one_message() -> None:
    near, far = socket.socketpair()
    with near, far:
        far.sendall(frame(3, 4, b"body") + b"rest")
        assert receive_frame(near) == (3, 4, b"body")
        assert near.recv(100) == b"rest"
        far.shutdown(socket.SHUT_WR)
        with pytest.raises(EOFError):
            receive_frame(near)


def test_a_message_that_is_too_large_is_refused_at_both_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    large = frame(1, 2, bytes(100))
    monkeypatch.setattr(codec, "BODY_BYTES_MAX", 99)
    with pytest.raises(TooLargeError) as caught:
        frame(1, 2, bytes(100))
    assert caught.value.limit == "99 bytes"
    with pytest.raises(InternalError):
        list(FrameReader().take(large))
