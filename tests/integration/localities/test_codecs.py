"""Codecs end to end: what a namespace's policy does to stores and fetches on real nodes.

Goal: lossless namespaces return every bit over every transport, whole and by layer; lossy ones are
within their error and refused where the fingerprint does not name them; "auto" is observable.
Method: a client for each policy and transport.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np
import pytest

from kvorum.client import Client
from kvorum.client.buffers.tensors import Array
from kvorum.core import limits
from kvorum.core.codecs import Calibration
from kvorum.core.errors import FingerprintError, InvalidArgumentError
from kvorum.core.fingerprint import Fingerprint
from tests.integration.localities.site import Site
from tests.integration.support.values import draw_tokens

pytestmark = pytest.mark.slow

BLOCKS = 5
MODEL = Fingerprint(
    model="m", weights_revision="r", tokenizer="t", adapter="none", kv_dtype="float16",
    layout="LKHTD", layers=3, kv_heads=2, head_size=32, rope="none", tp_size=1, pp_size=1,
    cp_size=1, block_tokens=64, codec_class="lossless",
)  # fmt: skip
TOKENS = draw_tokens(64 * BLOCKS, 1)


def smooth(seed: int = 1) -> Array:
    """KV that compresses: normal numbers."""
    shape = (3, 2, 2, 64 * BLOCKS, 32)
    return np.random.default_rng(seed).standard_normal(shape).astype(np.float16)


def connect(site: Site, codec: str, transport: str = "auto", **options: Any) -> Client:
    codec_class = codec if codec in ("int8", "mixed", "fp8") else "lossless"
    fingerprint = options.pop("fingerprint", dataclasses.replace(MODEL, codec_class=codec_class))
    settings = {"transport": transport, **options}
    return site.client(fingerprint, policy={"codec": codec}, settings=settings)


@pytest.mark.smoke
@pytest.mark.parametrize("transport", ["grpc", "tcp", "shm"])
def test_lossless_returns_every_bit(site: Site, transport: str) -> None:
    kv = smooth()
    with connect(site, "lossless", transport) as client:
        assert client.store(TOKENS, kv).stored == BLOCKS
        hit = client.lookup(TOKENS)
        fresh = client.fetch(hit)
        assert fresh.tokens == len(TOKENS), fresh.reason
        assert fresh.kv is not None
        assert fresh.kv.tobytes() == kv.tobytes()
        packed = bytearray(kv.nbytes)
        assert client.fetch(hit, into=packed).tokens == len(TOKENS)
        some = client.fetch(hit, layers=(1, 2))
        assert some.kv is not None
        assert some.kv.tobytes() == kv[1:2].tobytes()
        stats = client.stats
        assert stats.encoded_blocks == {"LOSSLESS": BLOCKS}
        assert stats.decoded_blocks == {"LOSSLESS": 3 * BLOCKS}
        assert stats.encoded_bytes < stats.encoded_raw_bytes == kv.nbytes
        assert sum(stats.stored_bytes_by_zone.values()) == stats.encoded_bytes
        assert stats.corrupt_blocks == 0


def test_a_store_that_falls_back_to_grpc_is_encoded_once(site, monkeypatch):
    kv = smooth()
    monkeypatch.setattr("kvorum.client.transport.bulk.store.BulkPut.run", lambda *_: None)
    with connect(site, "lossless", "tcp") as client:
        assert client.store(TOKENS, kv).stored == BLOCKS
        assert client.stats.encoded_blocks == {"LOSSLESS": BLOCKS}
        assert client.fetch(client.lookup(TOKENS)).kv.tobytes() == kv.tobytes()


@pytest.mark.parametrize("transport", ["grpc", "tcp"])
def test_readers_decode_by_the_part_and_not_by_their_policy(site: Site, transport: str) -> None:
    kv = smooth(2)
    with connect(site, "lossless", transport) as writer:
        assert writer.store(TOKENS, kv).stored == BLOCKS
    with site.client(MODEL, settings={"transport": transport}) as reader:  # raw, by default
        fetched = reader.fetch(reader.lookup(TOKENS))
        assert fetched.kv is not None
        assert fetched.kv.tobytes() == kv.tobytes()


@pytest.mark.parametrize(("codec", "error"), [("int8", 0.02), ("mixed", 0.02), ("fp8", 0.15)])
def test_lossy_codecs_are_within_their_error(site: Site, codec: str, error: float) -> None:
    kv = smooth(3)
    calibration = Calibration.choose("m", [[1.0, 0.5]] * 3, 0.5)
    with connect(site, codec, calibration=calibration) as client:
        assert client.store(TOKENS, kv).stored == BLOCKS
        fetched = client.fetch(client.lookup(TOKENS))
        assert fetched.kv is not None
        assert 0 < np.abs(fetched.kv.astype(np.float32) - kv.astype(np.float32)).max() < error
        exact = np.array_equal(fetched.kv[:, :, 0], kv[:, :, 0])
        assert exact == (codec == "mixed")


def test_a_lossy_namespace_needs_a_fingerprint_that_names_it(site: Site) -> None:
    with pytest.raises(FingerprintError) as caught:
        connect(site, "int8", fingerprint=MODEL)
    assert caught.value.field == "fingerprint.codec_class"


def test_mixed_without_a_calibration_stores_nothing(site: Site) -> None:
    with connect(site, "mixed") as client:
        result = client.store(TOKENS, smooth())
        assert result.stored == 0
        assert all(isinstance(block.error, InvalidArgumentError) for block in result.blocks)


def test_auto_starts_raw_then_probes_and_reports_its_choices(site: Site) -> None:
    kv = smooth(4)
    with connect(site, "auto") as client:
        for seed in range(4):
            tokens = draw_tokens(64 * BLOCKS, 10 + seed)
            assert client.store(tokens, kv).stored == BLOCKS
            fetched = client.fetch(client.lookup(tokens))
            assert fetched.kv is not None
            assert fetched.kv.tobytes() == kv.tobytes()
        choices = client.stats.codec_choices
        assert choices["raw"] >= 1
        assert choices["probe"] == 1
        assert choices.total() == 4


@pytest.mark.parametrize("window_blocks", [1, 2])
def test_a_long_store_is_encoded_piece_by_piece(
    site: Site, window_blocks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv = smooth(5)
    monkeypatch.setattr(limits, "CODEC_STORE_BYTES", window_blocks * kv.nbytes // BLOCKS)
    tokens = draw_tokens(64 * BLOCKS, 30 + window_blocks)
    with connect(site, "lossless") as client:
        assert client.store(tokens, kv).stored == BLOCKS
        fetched = client.fetch(client.lookup(tokens))
        assert fetched.kv is not None
        assert fetched.kv.tobytes() == kv.tobytes()
        assert client.stats.encoded_blocks == {"LOSSLESS": BLOCKS}
