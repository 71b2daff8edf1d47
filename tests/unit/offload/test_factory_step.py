"""The zstd step of codecs: any engine's frames decode, and what an engine fails does not show."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np
import pytest

from kvorum.core.codecs import Codec, FrameShape, decode_frame, encode_frame
from kvorum.core.errors import InvalidArgumentError
from kvorum.offload import factory as module
from kvorum.offload.factory import ZstdStep
from kvorum.offload.fallback import FallbackEngine
from kvorum.offload.protocol import Algorithm
from kvorum.offload.settings import OffloadSettings
from tests.unit.offload import engines

SHAPE = FrameShape(4, 64, 64, "bfloat16")
_NUMBERS = np.random.default_rng(7).standard_normal(SHAPE.raw_bytes // 2, np.float32)
RAW = (_NUMBERS.view(np.uint32) >> 16).astype("<u2").tobytes()


class Broken(engines.Stub):
    """An engine that fails whatever it is asked to compress."""

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        raise RuntimeError(f"{algorithm} of {data.nbytes} bytes")


@pytest.fixture
def chosen(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[engines.Stub], ZstdStep]]:
    """Makes a step whose engine is a stub."""
    made: list[ZstdStep] = []

    def make(stub: engines.Stub) -> ZstdStep:
        settings = OffloadSettings(engine="stub", deadline_s=30.0)
        engine = FallbackEngine(settings, engines.started(stub))
        monkeypatch.setattr(module, "choose", lambda *_, **__: engine)
        made.append(ZstdStep("stub"))
        return made[-1]

    yield make
    for one in made:
        one.close()


def decoded(frame: bytes) -> bytes:
    into = memoryview(bytearray(SHAPE.raw_bytes))
    decode_frame(Codec.LOSSLESS, memoryview(frame), into, SHAPE)
    return bytes(into)


def encode(step: ZstdStep | None) -> bytes:
    return encode_frame(Codec.LOSSLESS, memoryview(RAW), SHAPE, compressor=step)


@pytest.mark.parametrize("stub", [engines.Stub, Broken])
def test_what_an_engine_makes_or_fails_decodes(
    chosen: Callable[[engines.Stub], ZstdStep], stub: type[engines.Stub]
) -> None:
    engine = stub()
    step = chosen(engine)
    assert step
    assert step.counts() == {"software": 0, "moved": 0, "refused": 0}
    frame = encode(step)
    assert decoded(frame) == RAW
    assert len(frame) < len(RAW)
    counts = step.counts()
    assert (counts["moved"] > 0) == (stub is Broken)
    assert counts["refused"] == 0


def test_frames_that_readers_do_not_take_are_made_again() -> None:
    assert encode_frame(
        Codec.LOSSLESS, memoryview(RAW), SHAPE, compressor=lambda _: b"\x28\xb5\x2f\xfd rubbish"
    ) == encode(None)


def test_a_refused_engine_leaves_the_work_to_the_codec() -> None:
    step = ZstdStep("nobody-has-this")
    assert encode(step) == encode(None)
    assert step.counts()["refused"] == 1
    step.close()


def test_software_is_the_codecs_own() -> None:
    step = ZstdStep("software")
    assert not step
    step.close()
    with pytest.raises(InvalidArgumentError):
        ZstdStep("")
