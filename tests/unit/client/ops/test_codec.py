"""Encoded blocks are decoded into every kind of destination, and invalid ones are rejected.

Method: a codec encodes a source and decodes into destinations that were filled in pieces. Some
blocks have a wrong header, are corrupt, or use a codec that the reader does not allow.
"""

from __future__ import annotations

import dataclasses
import threading
from concurrent.futures import wait
from typing import Any

import numpy as np
import pytest

from kvorum.client.buffers.destinations import Destination, open_destination
from kvorum.client.buffers.sources import Source, open_source
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.ops.codec import (
    BlockCodec,
    DecodingDestination,
    decoding_destination,
    with_decoding,
)
from kvorum.client.transport.block_outcome import RECEIVED
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.errors import ChecksumError, FingerprintError, InvalidArgumentError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.offload import registry
from tests.unit.offload import engines

BLOCKS = 3
FINGERPRINT = Fingerprint(
    model="m", weights_revision="r", tokenizer="t", adapter="none", kv_dtype="bfloat16",
    layout="LKHTD", layers=2, kv_heads=2, head_size=16, rope="none", tp_size=1, pp_size=1,
    cp_size=1, block_tokens=64, codec_class="lossless",
)  # fmt: skip
KV = (np.random.default_rng(5).standard_normal((2, 2, 2, 64 * BLOCKS, 16)).astype(np.float32)
      .view(np.uint32) >> 16).astype(np.uint16)  # fmt: skip
PART = KV.nbytes // BLOCKS


def coder(fingerprint: Fingerprint = FINGERPRINT) -> BlockCodec:
    return BlockCodec(fingerprint, None, 2, ClientStats())


def encoded(codec: CodecPolicy = CodecPolicy.LOSSLESS) -> Source:
    source = open_source(KV, FINGERPRINT, BLOCKS)
    return coder().encode(source, codec, range(BLOCKS))


def destination(into: Any = None, fingerprint: Fingerprint = FINGERPRINT) -> Destination:
    inner = open_destination(into, fingerprint, [PART] * BLOCKS, None)
    return decoding_destination(inner, fingerprint, None)


def receive(source: Source, target: Destination, position: int) -> None:
    sizes = source.frame_sizes(position)
    target.begin(position, sum(sizes), source.codec, sizes)
    offset = 0
    for run in source.runs(position):
        for start in range(0, len(run), 1_000):
            piece = run[start : start + 1_000]
            target.write(position, offset, piece)
            offset += len(piece)


@pytest.mark.parametrize("into", [None, "tensor", "odd strides", "buffer"])
def test_blocks_are_decoded_into_every_kind_of_destination(into: str | None) -> None:
    odd = np.zeros((2, 2, 64 * BLOCKS, 16, 2), np.uint16).transpose(0, 4, 1, 2, 3)
    places = {None: None, "tensor": np.zeros_like(KV), "odd strides": odd,
              "buffer": bytearray(KV.nbytes)}  # fmt: skip
    source, target = encoded(), destination(places[into])
    raw = open_source(KV, FINGERPRINT, BLOCKS)
    for position in range(BLOCKS):
        receive(raw if position == 1 else source, target, position)
    assert coder().decode(target, BLOCKS) == []
    target.finish(BLOCKS)
    kv = target.kv(BLOCKS)
    assert kv is not None
    assert np.array_equal(kv, KV)


def test_receive_runs_have_the_encoded_sizes() -> None:
    source, target = encoded(), destination(bytearray(KV.nbytes))
    raw = open_source(KV, FINGERPRINT, BLOCKS)
    for position in range(BLOCKS):
        one = raw if position == 1 else source
        sizes = one.frame_sizes(position)
        target.begin(position, sum(sizes), one.codec, sizes)
    runs = target.runs(0, BLOCKS)
    assert [len(run) for run in runs] == [
        sum(source.frame_sizes(0)), PART, sum(source.frame_sizes(2))
    ]  # fmt: skip


def test_decode_reports_only_the_corrupt_block() -> None:
    source, target = encoded(), destination()
    for position in range(BLOCKS):
        receive(source, target, position)
    sizes = source.frame_sizes(1)
    corrupted = bytearray(b"".join(source.runs(1)))
    corrupted[60] ^= 1
    target.begin(1, sum(sizes), source.codec, sizes)
    target.write(1, 0, memoryview(corrupted))
    assert coder().decode(target, BLOCKS) == [1]
    target.finish(1)
    kv = target.kv(BLOCKS)
    assert kv is not None
    assert np.array_equal(kv[:, :, :, :64], KV[:, :, :, :64])
    assert not kv[:, :, :, 64:].any()


@pytest.mark.parametrize(
    ("codec", "sizes"),
    [(1, (100,)), (1, (100, 100, 100)), (1, (100, 1 << 20)), (9, (100, 100)), (2, (100, 100)),
     (5, (100, 100)), (300, (100, 100))],
)  # fmt: skip
def test_invalid_codec_or_frame_sizes_are_rejected(codec: int, sizes: tuple[int, ...]) -> None:
    with pytest.raises(ChecksumError):
        destination().begin(0, sum(sizes), codec, sizes)


def test_reader_accepts_only_the_lossy_codec_of_its_fingerprint() -> None:
    target = destination(fingerprint=dataclasses.replace(FINGERPRINT, codec_class="int8"))
    target.begin(0, 200, 2, (100, 100))
    with pytest.raises(ChecksumError):
        target.begin(0, 200, 4, (100, 100))


def test_opaque_blocks_are_never_encoded() -> None:
    opaque = dataclasses.replace(FINGERPRINT, layout="opaque")
    source = open_source([b"x" * 5_000], opaque, 1)
    assert coder(opaque).encode(source, CodecPolicy.LOSSLESS, range(1)) is source
    target = decoding_destination(open_destination(None, opaque, [5_000], None), opaque, None)
    assert not isinstance(target, DecodingDestination)
    with pytest.raises(ChecksumError):
        target.begin(0, 100, 1, (100,))


def test_raw_policy_skips_encoding_and_lossy_policy_needs_a_matching_fingerprint() -> None:
    source = open_source(KV, FINGERPRINT, BLOCKS)
    assert coder().encode(source, CodecPolicy.RAW, range(BLOCKS)) is source
    with pytest.raises(FingerprintError):
        coder().encode(source, CodecPolicy.INT8, range(BLOCKS))
    mixed = dataclasses.replace(FINGERPRINT, codec_class="mixed")
    with pytest.raises(InvalidArgumentError):
        coder(mixed).encode(source, CodecPolicy.MIXED, range(BLOCKS))


def test_blocks_are_decoded_on_arrival_and_not_written_after_finish() -> None:
    source, target, one = encoded(), destination(into := bytearray(KV.nbytes)), coder()
    one.attach(target)
    assert isinstance(target, DecodingDestination)
    notified: list[int] = []
    note = with_decoding(target, lambda position, _: notified.append(position))
    for position in (0, 1):
        receive(source, target, position)
        note(position, RECEIVED)
    note(2, MissReason.TIMEOUT)
    assert notified == [0, 1, 2]
    wait(list(target._jobs.values()))
    assert bytes(into[: 2 * PART]) == b"".join(
        run for at in (0, 1) for run in open_source(KV, FINGERPRINT, BLOCKS).runs(at)
    )
    target.finish(1)
    assert not target._jobs
    assert not any(into[PART:])


def test_block_received_again_is_decoded_again() -> None:
    source, target, one = encoded(), destination(), coder()
    one.attach(target)
    assert isinstance(target, DecodingDestination)
    sizes = source.frame_sizes(0)
    target.begin(0, sum(sizes), source.codec, sizes)
    target.write(0, 0, memoryview(bytes(sum(sizes))))
    target.start_decoding(0)
    assert one.decode(target, 1) == [0]
    receive(source, target, 0)
    target.start_decoding(0)
    assert one.decode(target, 1) == []


@pytest.mark.parametrize("closes_early", [False, True])
def test_decoding_does_not_wait_for_the_engine_to_start(monkeypatch, closes_early) -> None:
    """Method: the engine's start hangs until the first block is decoded."""
    is_starting, may_start = threading.Event(), threading.Event()
    starts, engine = [], engines.started(engines.Stub())

    def start(*_):
        starts.append(threading.current_thread())
        is_starting.set()
        may_start.wait(10)
        return engine

    def decode() -> int:
        one.attach(target := destination())
        receive(encoded(), target, 0)
        assert one.decode(target, 1) == []
        return stats.offload_items["decompress"]

    monkeypatch.setattr(registry, "start", start)
    one = BlockCodec(FINGERPRINT, None, 2, stats := ClientStats(), "stub")
    one.attach(destination())
    assert not starts
    assert decode() == decode() == 0
    assert is_starting.wait(10)
    if closes_early:
        one.close()
    may_start.set()
    starts[0].join()
    if not closes_early:
        assert decode() > 0
        one.close()
    assert (len(starts), engine.thread.is_closed) == (1, True)
