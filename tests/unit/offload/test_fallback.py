"""`FallbackEngine` returns the same results as software, whatever the plug-in does.

Method: plug-ins that fail, hang, return wrong results or reject valid data are compared with the
software engine.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError

import pytest

from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError, OverloadedError, UnavailableError
from kvorum.core.pacing.circuit_breaker import BreakerState
from kvorum.offload.fallback import FallbackEngine
from kvorum.offload.protocol import COMPRESSIONS, Algorithm
from kvorum.offload.settings import OffloadSettings
from kvorum.offload.software import SoftwareEngine
from tests.unit.offload import engines

ZSTD = Algorithm.ZSTD
DATA = [bytes([65 + at]) * (300 + 977 * at) for at in range(10)]
SOFTWARE = SoftwareEngine(workers=1)
PACKED = SOFTWARE.compress(ZSTD, DATA)
CRCS = [crc32c(each) for each in DATA]
SHORT_DEADLINE = OffloadSettings(
    deadline_s=0.05, deadline_s_per_mib=0.001, open_s=0.01, open_s_max=0.02
)
LONG_DEADLINE = OffloadSettings(deadline_s=30.0)
Make = Callable[..., FallbackEngine]


@pytest.fixture
def with_plugin() -> Iterator[Make]:
    """Return a factory of engines with a plug-in, and close them after the test."""
    made: list[FallbackEngine] = []

    def make(stub: engines.Stub, settings: OffloadSettings = LONG_DEADLINE) -> FallbackEngine:
        made.append(FallbackEngine(settings, engines.started(stub)))
        return made[-1]

    yield make
    for engine in made:
        engine.close()


def unpack(engine: FallbackEngine, crcs: list[int] | None = None) -> list[bytes]:
    targets = [memoryview(bytearray(len(each))) for each in DATA]
    engine.decompress(ZSTD, PACKED, targets, crcs)
    return [bytes(target) for target in targets]


def test_healthy_plugin_handles_all_items(with_plugin: Make) -> None:
    stub = engines.Stub()
    engine = with_plugin(stub)
    assert engine.crc32c(DATA) == CRCS
    assert engine.compress(ZSTD, DATA) == PACKED
    assert unpack(engine, CRCS) == unpack(engine) == DATA
    assert engine.stats.plugin.items == stub.item_calls == 40
    assert engine.stats.software_items == engine.stats.moved_items == 0


def test_items_above_the_plugin_limit_run_in_software(with_plugin: Make) -> None:
    engine = with_plugin(engines.Stub())
    big = bytes((1 << 20) + 1)
    assert engine.crc32c([b"abc", big]) == [crc32c(b"abc"), crc32c(big)]
    stats = engine.stats
    assert (stats.plugin.items, stats.software_items, stats.moved_items) == (1, 1, 0)


def test_only_failed_items_are_retried_in_software(with_plugin: Make) -> None:
    engine = with_plugin(engines.FailingOnLong())
    assert engine.compress(ZSTD, DATA) == PACKED
    stats = engine.stats
    assert stats.plugin.items + stats.moved_items == len(DATA)
    assert stats.plugin.items == 1, "the only short one"
    assert stats.plugin.failures >= 1


def test_a_plugin_that_hangs_costs_its_deadline_once_and_never_writes_to_a_target(
    with_plugin: Make,
) -> None:
    stub = engines.Hanging()
    engine = with_plugin(stub, OffloadSettings(deadline_s=0.05, failures_max=1, open_s=60.0))
    targets = [memoryview(bytearray(len(each))) for each in DATA]
    engine.decompress(ZSTD, PACKED, targets, CRCS)
    stub.unblock.set()
    assert stub.overwritten.wait(30)
    assert [bytes(target) for target in targets] == DATA
    assert engine.state is BreakerState.OPEN
    assert engine.stats.plugin.late == 1
    assert engine.compress(ZSTD, DATA) == PACKED, "and it is not asked again"
    assert engine.stats.moved_items == len(DATA)


def test_plugin_that_hangs_in_submit_does_not_block_the_caller(with_plugin: Make) -> None:
    stub = engines.HangingInSubmit()
    engine = with_plugin(stub, SHORT_DEADLINE)
    assert engine.compress(ZSTD, DATA) == PACKED
    assert engine.stats.plugin.late == 1
    stub.unblock.set()


@pytest.mark.parametrize("crcs", [None, CRCS])
def test_wrong_result_marks_the_plugin_distrusted(
    with_plugin: Make, crcs: list[int] | None
) -> None:
    engine = with_plugin(engines.WrongResults(), OffloadSettings(deadline_s=30.0, verify_every=1))
    assert unpack(engine, crcs) == DATA
    assert engine.state is BreakerState.DISTRUSTED
    assert engine.stats.plugin.wrong == 1
    assert engine.stats.plugin.items == 0
    assert engine.crc32c(DATA) == CRCS
    assert unpack(engine, crcs) == DATA
    assert engine.stats.plugin.wrong == 1, "it is not asked any more"


def test_wrong_checksums_and_compression_results_are_replaced(with_plugin: Make) -> None:
    settings = OffloadSettings(deadline_s=30.0, verify_every=1)
    assert with_plugin(engines.WrongResults(), settings).crc32c(DATA) == CRCS
    assert with_plugin(engines.WrongResults(), settings).compress(ZSTD, DATA) == PACKED


def test_first_results_are_always_verified(with_plugin: Make) -> None:
    engine = with_plugin(
        engines.WrongResults(), OffloadSettings(deadline_s=30.0, verify_every=1_000)
    )
    assert engine.compress(ZSTD, DATA) == PACKED


def test_wrong_result_discards_the_unverified_results_of_its_call(with_plugin: Make) -> None:
    # Items 0 and 4 are verified; results are wrong from item 2 on.
    engine = with_plugin(engines.WrongOnLong(), OffloadSettings(deadline_s=30.0, verify_every=4))
    assert engine.crc32c(DATA) == CRCS
    assert engine.stats.plugin.items == 0
    assert engine.state is BreakerState.DISTRUSTED


def test_only_consecutive_failures_open_the_breaker(with_plugin: Make) -> None:
    stub = engines.Failing()
    engine = with_plugin(stub, OffloadSettings(deadline_s=30.0, failures_max=2, open_s=60.0))
    for fails in (True, False, True, False):
        stub.fails = fails
        assert engine.compress(ZSTD, DATA[:1]) == PACKED[:1]
    assert engine.state is BreakerState.CLOSED
    assert engine.stats.plugin.failures == 2


def test_checksums_detect_wrong_results_without_sampling(with_plugin: Make) -> None:
    engine = with_plugin(engines.WrongResults(), OffloadSettings(deadline_s=30.0, verify_every=0))
    assert unpack(engine, CRCS) == DATA
    assert engine.state is BreakerState.DISTRUSTED


def test_corrupt_input_does_not_count_as_a_plugin_failure(with_plugin: Make) -> None:
    engine = with_plugin(engines.Stub())
    with pytest.raises(ChecksumError):
        unpack(engine, [CRCS[0] ^ 1, *CRCS[1:]])
    target = memoryview(bytearray(len(DATA[0])))
    with pytest.raises(ChecksumError):
        engine.decompress(ZSTD, [b"garbage"], [target])
    assert engine.state is BreakerState.CLOSED
    assert (engine.stats.plugin.wrong, engine.stats.plugin.failures) == (0, 0)


def test_rejecting_valid_data_counts_as_a_plugin_failure(with_plugin: Make) -> None:
    engine = with_plugin(engines.RejectingValidData())
    assert unpack(engine) == DATA
    assert engine.stats.plugin.failures == 1


def test_plugin_is_used_again_after_its_self_test_passes(with_plugin: Make) -> None:
    stub = engines.Failing()
    engine = with_plugin(stub, OffloadSettings(deadline_s=30.0, failures_max=1, open_s=0.01))
    assert engine.compress(ZSTD, DATA[:1]) == PACKED[:1]
    assert engine.stats.plugin.opens == 1
    stub.fails = False
    until = time.monotonic() + 30
    while engine.state is not BreakerState.CLOSED and time.monotonic() < until:
        assert engine.compress(ZSTD, DATA[:1]) == PACKED[:1]
        time.sleep(0.005)
    assert engine.stats.plugin.probes >= 1
    before = engine.stats.plugin.items
    assert engine.compress(ZSTD, DATA) == PACKED
    assert engine.stats.plugin.items == before + len(DATA)


@pytest.mark.parametrize("algorithm", COMPRESSIONS)
def test_futures_report_errors_per_item(with_plugin: Make, algorithm: Algorithm) -> None:
    software = FallbackEngine(OffloadSettings(pending_items_max=2 * len(DATA)))
    for engine in (with_plugin(engines.Stub()), software):
        packed = [each.result(30) for each in engine.submit_compress(algorithm, DATA)]
        assert [each.result(30) for each in engine.submit_crc32c(DATA)] == CRCS
        packed[3] = packed[3][:-1]
        targets = [memoryview(bytearray(len(each))) for each in DATA]
        futures = engine.submit_decompress(algorithm, packed, targets, CRCS)
        errors = [type(each.exception(30)) for each in futures]
        assert errors[3] is ChecksumError
        assert [bytes(t) for at, t in enumerate(targets) if at != 3] == [*DATA[:3], *DATA[4:]]
        engine.close()


def test_queue_is_bounded_and_close_ends_pending_items(with_plugin: Make) -> None:
    stub = engines.Hanging()
    settings = OffloadSettings(deadline_s=30.0, pending_items_max=8)
    engine = with_plugin(stub, settings)
    futures = [engine.submit_crc32c([b"a"])[0] for _ in range(8)]
    with pytest.raises(OverloadedError):
        engine.submit_crc32c([b"a"])
    stub.unblock.set()
    engine.close()
    engine.close()
    for future in futures:
        try:
            assert future.result(30) == crc32c(b"a")
        except (CancelledError, UnavailableError):
            continue
    with pytest.raises(UnavailableError):
        engine.crc32c([b"a"])
    with pytest.raises(UnavailableError):
        engine.submit_crc32c([b"a"])
