"""Results: rates of several clients, percentiles of calls, medians over rounds."""

from __future__ import annotations

import pytest

from kvorum.tools.bench.results import MIB, Load, Op, RowKey, Sample, Samples, percentile, sample_of

KEY = RowKey("redis", "tcp", Op.GET, MIB, 1, 2, crc=True)


def test_a_rate_is_all_bytes_from_the_first_begin_to_the_last_end() -> None:
    answers = [
        {"taken_ns": [1_000, 3_000], "begin_ns": 0, "end_ns": 4_000, "cpu_ns": 3_000},
        {"taken_ns": [2_000, 2_000], "begin_ns": 1_000, "end_ns": 5_000, "cpu_ns": 5_000},
    ]
    sample = sample_of(answers, 10_000, 12_000)
    assert sample.gb_s == pytest.approx(4 * 10_000 / 5_000)
    assert (sample.p50_us, sample.p99_us) == (2.0, 3.0)
    assert (sample.client_cpu_us, sample.server_cpu_us) == (2.0, 3.0)
    assert sample_of(answers, 0).gb_s is None


@pytest.mark.parametrize(("share", "value"), [(0.5, 50), (0.99, 99), (1.0, 100), (0.001, 1)])
def test_percentiles_are_values_that_occurred(share: float, value: int) -> None:
    assert percentile(range(1, 101), share) == value


def test_rows_are_medians_and_have_the_documented_keys() -> None:
    samples = Samples()
    for rate in (1.0, 9.0, 2.0):
        samples.add(KEY, Sample(rate, rate * 10, rate * 100, rate * 2, rate * 3))
    (row,) = samples.rows()
    assert row.to_json() == {
        "system": "redis",
        "path": "tcp",
        "op": "get",
        "size_bytes": MIB,
        "count": 1,
        "clients": 2,
        "crc": True,
        "load": "none",
        "gb_s": 2.0,
        "p50_us": 20.0,
        "p99_us": 200.0,
        "client_cpu_us": 4.0,
        "server_cpu_us": 6.0,
    }


def test_a_subject_that_failed_leaves_no_row() -> None:
    samples = Samples()
    samples.add(KEY, Sample(1.0, 1.0, 1.0))
    other = RowKey("socket", "tcp", Op.LOOKUP, MIB, 1, 1, crc=True, load=Load.BULK)
    samples.add(other, Sample(None, 1.0, 1.0))
    samples.drop("redis", "tcp")
    assert [row.key for row in samples.rows()] == [other]
