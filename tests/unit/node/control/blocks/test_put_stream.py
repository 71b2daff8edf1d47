"""PutStream against the real engine: complete items are stored, and the others leak nothing."""

from __future__ import annotations

import random
import weakref
from collections.abc import Sequence
from typing import cast
from unittest.mock import AsyncMock

import grpc.aio
import pytest

from kvorum.core.errors import (
    ArenaFullError,
    ChecksumError,
    ErrorCode,
    InvalidArgumentError,
    KvorumError,
    NotOwnerError,
    OverloadedError,
    TooLargeError,
)
from kvorum.node.control.blocks.put_stream import PutStream, messages
from kvorum.node.control.rpc.interceptor import Context
from kvorum.node.engine.events.base import Outcome, WriteReply
from kvorum.v1 import cache_pb2
from kvorum.v1.frames import Frame
from tests.unit.node.fake_node import (
    MIB,
    SPACE,
    FakeNode,
    fake_node,
    item,
    opening,
    put_frame,
    take,
)

DATA = random.Random(6).randbytes(3_000)


def begun(made: FakeNode, *items: cache_pb2.PutItem, owned: list[bool] | None = None) -> PutStream:
    return PutStream(made.async_driver, SPACE, opening(*items), owned or [True] * len(items))


def outcomes(stream: PutStream) -> list[Outcome | ErrorCode]:
    stream.abort()
    return [r.outcome if isinstance(r, WriteReply) else r.code for r in stream.results()]


async def test_items_packed_into_one_message_are_stored() -> None:
    made = fake_node()
    stream = begun(made, item(DATA[:1_000]), item(DATA[1_000:], 500, 1_500))
    await take(stream, put_frame((0, 0, 1_000), (1, 0, 2_000), payload=DATA))
    assert outcomes(stream) == [Outcome.STORED, Outcome.STORED]
    assert made.open_grants == 0
    assert made.driver.engine.status().blocks == 2
    assert len(made.effects) == 2


async def test_overloaded_engine_leaks_no_grant_or_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    made = fake_node()
    stream = begun(made, item(DATA))
    monkeypatch.setattr(
        made.async_driver, "apply_all", AsyncMock(side_effect=OverloadedError("busy"))
    )
    with pytest.raises(OverloadedError):
        await take(stream, put_frame((0, 0, len(DATA)), payload=DATA))
    stream.abort()
    assert made.open_grants == 0
    assert made.driver.engine.status().used_bytes == 0


async def test_interleaved_items_are_stored() -> None:
    made = fake_node()
    stream = begun(made, item(DATA[:2_000]), item(DATA[2_000:]))
    await take(
        stream, put_frame((0, 0, 1_000), (1, 0, 500), payload=DATA[:1_000] + DATA[2_000:2_500])
    )
    await take(
        stream,
        put_frame((1, 500, 500), (0, 1_000, 1_000), payload=DATA[2_500:] + DATA[1_000:2_000]),
    )
    assert outcomes(stream) == [Outcome.STORED, Outcome.STORED]


async def test_memory_is_reserved_only_when_an_items_first_bytes_arrive() -> None:
    """Goal: items that are announced but not sent hold no memory."""
    made = fake_node()
    stream = begun(made, *(item(bytes(MIB)) for _ in range(100)))
    await take(stream, put_frame((5, 0, 0), payload=b""))
    assert made.driver.engine.status().used_bytes == 0
    await take(stream, put_frame((7, 0, 10), payload=bytes(10)))
    assert made.driver.engine.status().staged_bytes == MIB
    stream.abort()
    assert made.driver.engine.status().used_bytes == 0


@pytest.mark.parametrize("sent", [0, 1, 999, 1_000, 1_001, 2_999])
async def test_truncated_stream_refuses_its_incomplete_items(sent: int) -> None:
    made = fake_node()
    stream = begun(made, item(DATA[:1_000]), item(DATA[1_000:]))
    first, second = DATA[:1_000][:sent], DATA[1_000:][: max(sent - 1_000, 0)]
    await take(stream, put_frame((0, 0, len(first)), (1, 0, len(second)), payload=first + second))
    complete = Outcome.STORED if sent >= 1_000 else ErrorCode.INVALID_ARGUMENT
    assert outcomes(stream) == [complete, ErrorCode.INVALID_ARGUMENT]
    error = stream.results()[1]
    assert isinstance(error, KvorumError)
    assert error.field == "open.items[1]"
    assert error.limit == "2000 bytes"
    assert made.open_grants == 0
    assert made.driver.engine.status().staged_bytes == 0


async def test_a_wrong_checksum_refuses_one_item_and_no_other() -> None:
    made = fake_node()
    stream = begun(made, item(DATA[:1_000]), item(DATA[1_000:2_000]), item(DATA[2_000:]))
    wrong = DATA[:1_000] + b"x" * 1_000 + DATA[2_000:]
    await take(stream, put_frame((0, 0, 1_000), (1, 0, 1_000), (2, 0, 1_000), payload=wrong))
    assert outcomes(stream) == [Outcome.STORED, ErrorCode.CHECKSUM, Outcome.STORED]
    assert isinstance(stream.results()[1], ChecksumError)
    assert made.driver.engine.status().blocks == 2


async def test_out_of_order_chunk_refuses_its_item_and_later_chunks_are_skipped() -> None:
    made = fake_node()
    stream = begun(made, item(DATA[:1_000]), item(DATA[1_000:2_000]))
    await take(stream, put_frame((0, 500, 500), (1, 0, 1_000), payload=DATA[500:2_000]))
    await take(stream, put_frame((0, 0, 500), payload=DATA[:500]))
    assert outcomes(stream) == [ErrorCode.INVALID_ARGUMENT, Outcome.STORED]


async def test_duplicate_block_is_reported_as_already_stored_and_its_bytes_are_skipped() -> None:
    made = fake_node()
    one = item(DATA)
    for expected in (Outcome.STORED, Outcome.ALREADY_STORED):
        stream = begun(made, one)
        await take(stream, put_frame((0, 0, 3_000), payload=DATA))
        assert outcomes(stream) == [expected]
    assert made.driver.engine.status().used_bytes == 3_072


async def test_item_of_another_shard_is_refused_without_affecting_the_others() -> None:
    made = fake_node()
    stream = begun(made, item(DATA[:1_000]), item(DATA[1_000:2_000]), owned=[False, True])
    await take(stream, put_frame((0, 0, 1_000), (1, 0, 1_000), payload=DATA[:2_000]))
    assert outcomes(stream) == [ErrorCode.NOT_OWNER, Outcome.STORED]
    assert isinstance(stream.results()[0], NotOwnerError)


async def test_item_that_does_not_fit_is_refused_without_affecting_the_others() -> None:
    """Method: the first item is larger than the arena; the second fits."""
    made = fake_node(memory=MIB)
    stream = begun(made, item(bytes(2 * MIB)), item(DATA))
    await take(stream, put_frame((0, 0, 10), (1, 0, 3_000), payload=bytes(10) + DATA))
    results = outcomes(stream)
    assert results[1] is Outcome.STORED
    assert isinstance(stream.results()[0], ArenaFullError | TooLargeError)


@pytest.mark.parametrize(
    ("field", "frame"),
    [
        ("open", Frame(cache_pb2.PutRequest(open=cache_pb2.PutOpen()))),
        ("chunks[0].item", put_frame((2, 0, 1), payload=b"x")),
        ("chunks.length", put_frame((0, 0, 2), payload=b"x")),
        ("chunks.length", put_frame((0, 0, 1), payload=b"xy")),
        ("chunks.length", put_frame(payload=b"x")),
        ("payload", put_frame((0, 0, MIB + 1), payload=bytes(MIB + 1))),
        ("chunks", put_frame(*[(0, 0, 0)] * 1_025, payload=b"")),
    ],
)
async def test_invalid_message_ends_the_put_stream(
    field: str, frame: Frame[cache_pb2.PutRequest]
) -> None:
    made = fake_node()
    stream = begun(made, item(DATA), item(DATA))
    await take(stream, put_frame((0, 0, 100), payload=DATA[:100]))
    with pytest.raises(InvalidArgumentError) as caught:
        await take(stream, frame)
    assert caught.value.field == field
    assert caught.value.limit or caught.value.hint
    stream.abort()
    assert made.open_grants == 0
    assert made.driver.engine.status().used_bytes == 0


class Payload(bytearray):
    """Bytes that support weak references, so that a test can see when they are freed."""


class Sender:
    """A fake gRPC request stream that counts how many of its messages are still in memory."""

    def __init__(self, sizes: Sequence[int]) -> None:
        self.kept: list[int] = []
        self._sizes = iter(sizes)
        self._offset = 0
        self._sent: list[weakref.ref[Payload]] = []

    @property
    def in_memory(self) -> int:
        return sum(one() is not None for one in self._sent)

    async def read(self) -> object:
        self.kept.append(self.in_memory)
        size = next(self._sizes, None)
        if size is None:
            return grpc.aio.EOF
        payload = Payload(DATA[self._offset : self._offset + size])
        self._sent.append(weakref.ref(payload))
        head = put_frame((0, self._offset, size), payload=b"").head
        self._offset += size
        return Frame(head, memoryview(payload))


async def test_message_iterator_keeps_no_reference_to_a_yielded_message() -> None:
    """Goal: the consumer can free a message while it waits for something else."""
    sender = Sender([1_000])
    frames = messages(cast("Context", sender))
    frame = await anext(frames)
    assert frame.payload == DATA[:1_000]
    del frame
    assert sender.in_memory == 0


async def test_message_is_freed_before_the_next_one_is_read() -> None:
    """Goal: each of many stores at once takes the memory of one message, not of two."""
    stream = begun(fake_node(), item(DATA))
    sender = Sender([1_000, 1_500, 500])
    await stream.receive(messages(cast("Context", sender)))
    assert outcomes(stream) == [Outcome.STORED]
    assert sender.kept == [0, 0, 0, 0]
