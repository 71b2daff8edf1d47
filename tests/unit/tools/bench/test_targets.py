"""Each target is evaluated on its own rows; a missing row fails the target."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvorum.cli.commands.bench import report
from kvorum.tools.bench import ratios
from kvorum.tools.bench.prompts import ComparisonRow
from kvorum.tools.bench.ratios import LOOKUP, transfer_keys
from kvorum.tools.bench.results import MIB, Op, ResultRow, RowKey, Sample
from kvorum.tools.bench.targets import check_prompt_targets, check_targets

RATES = {"kvorum": 2.0, "memcached": 1.6, "baseline": 1.0}
LOOKUP_US = {"kvorum": 50.0, "memcached": 30.0, "baseline": 100.0}
FULL = RowKey("kvorum", "tls", Op.PUT_FULL, MIB, 1, 1, crc=True)


def rows() -> dict[RowKey, ResultRow]:
    """Return the rows of a run that meets every target."""
    found = [
        ResultRow(replace(key, system=system), Sample(rate, 1.0, 1.0), 5)
        for system, rate in RATES.items()
        for key in (*transfer_keys("tcp"), *transfer_keys("tls"), FULL)
    ]
    for system, p50_us in LOOKUP_US.items():
        found.append(ResultRow(replace(LOOKUP, system=system), Sample(None, p50_us, 900.0), 5))
    return {row.key: row for row in found}


def broken(given: dict[RowKey, ResultRow]) -> set[str]:
    verdicts = check_targets(list(given.values()), has_baseline=True)
    return {verdict.name for verdict in verdicts if not verdict.holds}


def test_fast_run_meets_all_targets() -> None:
    assert broken(rows()) == set()


def test_empty_run_meets_no_target() -> None:
    verdicts = check_targets([], has_baseline=True) + check_prompt_targets([], has_baseline=True)
    assert {(verdict.holds, verdict.measured) for verdict in verdicts} == {(False, None)}


@pytest.mark.parametrize(
    ("keys", "rate", "names"),
    [
        (transfer_keys("tcp"), 1.5, {"TCP / memcached, geometric mean"}),
        (
            transfer_keys("tcp"),
            1.2,
            {"TCP / memcached, geometric mean", "TCP / baseline, geometric mean"},
        ),
        (transfer_keys("tls"), 1.9, {"TLS / memcached, geometric mean"}),
        (transfer_keys("tcp")[:1], 0.95, set()),
        (transfer_keys("tcp")[:1], 0.85, {"every cell / baseline"}),
        ([FULL], 0.85, {"every cell / baseline"}),
    ],
)
def test_slow_cells_fail_only_their_targets(
    keys: list[RowKey], rate: float, names: set[str]
) -> None:
    slow = {key: ResultRow(key, Sample(rate, 1.0, 1.0), 5) for key in keys}
    assert broken(rows() | slow) == names


@pytest.mark.parametrize(("p50_us", "count"), [(59.0, 0), (61.0, 2)])
def test_a_lookup_is_bounded_by_memcached_and_the_baseline(p50_us: float, count: int) -> None:
    assert len(broken(rows() | {LOOKUP: ResultRow(LOOKUP, Sample(None, p50_us, 1.0), 5)})) == count


def test_missing_row_fails_its_means() -> None:
    given = rows()
    del given[transfer_keys("tcp")[0]]
    assert broken(given) == {"TCP / memcached, geometric mean", "TCP / baseline, geometric mean"}


def test_only_targets_against_an_absent_peer_are_undecided() -> None:
    verdicts = check_targets([], ["memcached-tls", "baseline"], has_baseline=True)
    assert [one.name for one in verdicts if one.holds is None] == [
        "TLS / memcached, geometric mean"
    ]
    assert not any("baseline" in one.name for one in check_targets([]))


def test_ratios_to_the_baseline_have_the_mean_of_the_eight_tcp_cells() -> None:
    key = transfer_keys("tcp")[0]
    given = list((rows() | {key: ResultRow(key, Sample(512.0, 1.0, 1.0), 5)}).values())
    value = ratios.to_json(ratios.speedups(given, "baseline"))
    assert value["tcp_mean"] == pytest.approx(4.0)
    assert {row["op"]: row["ratio"] for row in value["rows"]} == pytest.approx(
        {"get": 2.0, "put": 2.0, "put_full": 2.0, "lookup": 2.0}
    )
    assert ("tcp, geometric mean of eight cells", "yes", "", "4.00") in report.over_baseline(
        given
    ).rows


def test_a_slow_prompt_row_fails_the_targets_of_its_path_and_copies() -> None:
    rates = {"kvorum": 2.0, "socket": 2.2, "redis": 1.0, "memcached": 1.9, "mooncake": 1.0}
    given = [
        ComparisonRow("model", copies, op, path, system, rate, 1.0, 1.0)
        for system, rate in {**rates, "baseline": 1.0}.items()
        for copies in (1, 2)
        for op in ("get", "put")
        for path in ("tcp", "tls")
    ]
    assert all(one.holds for one in check_prompt_targets(given, has_baseline=True))
    given[0] = given[0]._replace(gb_s=1.5)
    missed = [one for one in check_prompt_targets(given, has_baseline=True) if not one.holds]
    assert {one.name for one in missed} == {"TCP / memcached, one copy", "TCP / socket, one copy"}
    assert {one.worst for one in missed} == {"tcp get model x 1"}
