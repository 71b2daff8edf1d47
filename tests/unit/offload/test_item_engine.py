"""ItemEngine: batches over a bounded pool; see the conformance suite for the rest."""

from __future__ import annotations

import pytest

from kvorum.core.errors import ChecksumError, InvalidArgumentError, OverloadedError
from kvorum.offload.item_engine import ItemEngine
from kvorum.offload.protocol import Algorithm
from kvorum.offload.software import SoftwareEngine
from tests.unit.offload.engines import Hanging

BIG = [bytes([at]) * 200_000 for at in range(9)]


def test_a_large_batch_is_spread_and_stays_in_order() -> None:
    engine = SoftwareEngine(workers=3)
    packed = engine.compress(Algorithm.ZSTD, BIG)
    targets = [memoryview(bytearray(len(each))) for each in BIG]
    engine.decompress(Algorithm.ZSTD, packed, targets)
    assert [bytes(target) for target in targets] == BIG
    engine.close()


def test_decompress_error_is_raised_only_after_all_items_have_ended() -> None:
    engine = SoftwareEngine(workers=3)
    packed = engine.compress(Algorithm.ZSTD, BIG)
    packed[-1] = b"bad"
    targets = [memoryview(bytearray(len(each))) for each in BIG]
    with pytest.raises(ChecksumError):
        engine.decompress(Algorithm.ZSTD, packed, targets)
    assert engine._pending == 0, "all have ended"
    engine.close()


def test_full_queue_rejects_submit_and_blocking_calls_work_afterwards() -> None:
    engine = Hanging()
    engine._pending_max = 2
    waiting = engine.submit_compress(Algorithm.ZSTD, [b"a", b"b"])
    with pytest.raises(OverloadedError) as caught:
        engine.submit_compress(Algorithm.ZSTD, [b"c"])
    assert caught.value.limit == "2 items"
    engine.unblock.set()
    assert engine.compress(Algorithm.ZSTD, BIG[:3]) == SoftwareEngine().compress(
        Algorithm.ZSTD, BIG[:3]
    )
    assert all(future.result(30) for future in waiting)
    engine.close()


@pytest.mark.parametrize("bad", [{"workers": -1}, {"workers": 65}, {"pending_items_max": 0}])
def test_out_of_range_arguments_are_rejected(bad: dict[str, int]) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        SoftwareEngine(**bad)
    assert caught.value.field == next(iter(bad))


def test_base_class_item_method_raises_not_implemented() -> None:
    with pytest.raises(NotImplementedError):
        ItemEngine.crc32c_one(SoftwareEngine(), memoryview(b""))
