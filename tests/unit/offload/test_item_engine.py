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


def test_after_an_error_nothing_writes_into_a_target_any_more() -> None:
    engine = SoftwareEngine(workers=3)
    packed = engine.compress(Algorithm.ZSTD, BIG)
    packed[-1] = b"bad"
    targets = [memoryview(bytearray(len(each))) for each in BIG]
    with pytest.raises(ChecksumError):
        engine.decompress(Algorithm.ZSTD, packed, targets)
    assert engine._pending == 0, "all have ended"
    engine.close()


def test_a_full_queue_refuses_but_a_plain_call_still_works() -> None:
    engine = Hanging()
    engine._pending_max = 2
    waiting = engine.submit_compress(Algorithm.ZSTD, [b"a", b"b"])
    with pytest.raises(OverloadedError) as caught:
        engine.submit_compress(Algorithm.ZSTD, [b"c"])
    assert caught.value.limit == "2 items"
    engine.let_go.set()
    assert engine.compress(Algorithm.ZSTD, BIG[:3]) == SoftwareEngine().compress(
        Algorithm.ZSTD, BIG[:3]
    )
    assert all(future.result(30) for future in waiting)
    engine.close()


@pytest.mark.parametrize("bad", [{"workers": -1}, {"workers": 65}, {"pending_items_max": 0}])
def test_arguments_have_limits(bad: dict[str, int]) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        SoftwareEngine(**bad)
    assert caught.value.field == next(iter(bad))


def test_one_item_functions_are_the_subclass_to_write() -> None:
    with pytest.raises(NotImplementedError):
        ItemEngine.crc32c_one(SoftwareEngine(), memoryview(b""))
