"""`check_targets` evaluates each target on its own rows; a missing row fails the target."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvorum.cli.bench.results import MIB, PROBE, Load, Op, ResultRow, RowKey, Sample
from kvorum.cli.bench.targets import TRANSFERS, check_targets

RATES = {
    ("socket", "tcp"): 3.0,
    ("redis", "tcp"): 1.0,
    ("memcached", "tcp"): 1.3,
    ("socket", "tls"): 1.5,
    ("redis", "tls"): 0.5,
    ("memcached", "tls"): 0.8,
    ("kvorum", "tls"): 1.2,
    ("mooncake", "tcp"): 1.3,
    ("memcpy", "memory"): 8.0,
    ("kvorum", "grpc"): 1.0,
    ("kvorum", "tcp"): 2.5,
    ("kvorum", "shm_copy"): 4.5,
    ("kvorum", "shm_view"): 50.0,
}
LOOKUPS = {Load.NONE: Sample(None, 50.0, 300.0), Load.BULK: Sample(None, 900.0, 4_000.0)}


def rows() -> dict[RowKey, ResultRow]:
    """Return the rows of a run that meets every target."""
    found = [
        ResultRow(RowKey(system, path, op, *shape, 1, crc), Sample(rate, 1.0, 1.0), 5)
        for (system, path), rate in RATES.items()
        for op in (Op.GET, Op.PUT)
        for shape in TRANSFERS
        for crc in (True, False)
    ]
    for load, sample in LOOKUPS.items():
        key = RowKey("kvorum", "shm_copy", Op.LOOKUP, PROBE.size_bytes, 1, 1, True, load)
        found.append(ResultRow(key, sample, 5))
    for system in ("kvorum", "memcached"):
        key = RowKey(system, "tcp", Op.LOOKUP, PROBE.size_bytes, 1, 1, True)
        found.append(ResultRow(key, Sample(None, 30.0, 90.0), 5))
    return {row.key: row for row in found}


def broken(given: dict[RowKey, ResultRow]) -> set[str]:
    return {verdict.name for verdict in check_targets(list(given.values())) if not verdict.holds}


def changed(key: RowKey, factor: float) -> dict[RowKey, ResultRow]:
    given = rows()
    rate = given[key].sample.gb_s
    assert rate is not None
    given[key] = replace(given[key], sample=replace(given[key].sample, gb_s=rate * factor))
    return given


def test_fast_run_meets_all_targets() -> None:
    assert broken(rows()) == set()


def test_empty_run_meets_no_target() -> None:
    verdicts = check_targets([])
    assert not any(verdict.holds for verdict in verdicts)
    assert {verdict.measured for verdict in verdicts} == {None}


@pytest.mark.parametrize(
    ("path", "op", "size", "factor", "names"),
    [
        ("tcp", Op.PUT, 16, 0.9, {"TCP / raw socket"}),
        ("tcp", Op.GET, 1, 0.5, {"TCP / raw socket", "TCP / Redis, every cell"}),
        ("tcp", Op.PUT, 4, 1.4, {"raw socket / fastest system, TCP"}),
        ("tls", Op.PUT, 4, 1.5, {"raw socket / fastest system, TLS"}),
        ("tls", Op.GET, 16, 0.6, {"TLS / memcached, every cell"}),
        ("tls", Op.PUT, 1, 0.4, {"TLS / memcached, every cell", "TLS / Redis, every cell"}),
        ("shm_copy", Op.GET, 4, 0.8, {"one copy / memcpy"}),
        ("shm_copy", Op.GET, 4, 0.4, {"one copy / memcpy", "one copy / Redis"}),
        ("shm_copy", Op.PUT, 4, 0.1, set()),
        ("shm_view", Op.GET, 16, 0.09, {"view / Redis"}),
        ("grpc", Op.PUT, 4, 0.8, {"gRPC / Mooncake, 4 and 16 MiB"}),
        ("grpc", Op.PUT, 1, 0.1, set()),
    ],
)
def test_slow_cell_fails_only_its_targets(
    path: str, op: Op, size: int, factor: float, names: set[str]
) -> None:
    given = changed(RowKey("kvorum", path, op, size * MIB, 1, 1, crc=True), factor)
    assert broken(given) - {"TCP / Mooncake, every cell"} == names


def test_uniformly_slow_tcp_fails_the_mean_targets() -> None:
    given = rows()
    for key in [key for key in given if (key.system, key.path) == ("kvorum", "tcp")]:
        given[key] = replace(given[key], sample=Sample(2.0, 1.0, 1.0))
    names = {"TCP / raw socket", "TCP / Redis, geometric mean", "TCP / Mooncake, geometric mean"}
    assert broken(given) == names


@pytest.mark.parametrize(("size", "factor"), [(1, 0.2), (4, 0.7)])
def test_unverified_views_are_compared_with_unchecked_redis(size: int, factor: float) -> None:
    given = changed(RowKey("kvorum", "shm_view", Op.GET, size * MIB, 1, 1, crc=False), factor)
    assert broken(given) == {f"view, unverified / Redis, {size} MiB"}


def test_missing_row_fails_its_target() -> None:
    given = rows()
    del given[RowKey("kvorum", "tcp", Op.GET, MIB, 1, 1, crc=True)]
    assert "TCP / raw socket" in broken(given)


def test_targets_against_an_absent_system_are_undecided() -> None:
    given = [row for row in rows().values() if row.key.system != "mooncake"]
    verdicts = check_targets(given, ["mooncake"])
    assert {verdict.name for verdict in verdicts if verdict.holds is None} == {
        "TCP / Mooncake, geometric mean",
        "TCP / Mooncake, every cell",
        "gRPC / Mooncake, 4 and 16 MiB",
    }
    assert all(verdict.holds is not False for verdict in verdicts)
    assert any(verdict.holds is False for verdict in check_targets(given))  # not declared absent


@pytest.mark.parametrize(
    ("factor", "cells", "names"),
    [
        (2.2, 1, {"TCP / memcached, every cell"}),
        (2.0, 7, {"TCP / memcached, geometric mean"}),
        (2.0, 1, set()),
    ],
)
def test_memcached_bounds_the_mean_and_the_worst_cell(factor, cells, names):
    given = rows()
    keys = [
        RowKey("memcached", "tcp", op, *s, 1, True) for op in (Op.GET, Op.PUT) for s in TRANSFERS
    ]
    for key in keys[:cells]:
        given[key] = changed(key, factor)[key]
    assert broken(given) == names


@pytest.mark.parametrize(("p50_us", "holds"), [(45.0, True), (46.0, False)])
def test_lookup_p50_may_be_one_and_a_half_times_that_of_memcached(p50_us, holds):
    given = rows()
    key = RowKey("kvorum", "tcp", Op.LOOKUP, PROBE.size_bytes, 1, 1, True)
    given[key] = replace(given[key], sample=Sample(None, p50_us, 90.0))
    assert broken(given) == (set() if holds else {"p50 of a lookup, TCP / memcached"})


def test_a_server_without_tls_support_leaves_only_its_tls_target_open():
    verdicts = check_targets(list(rows().values()), ["redis-tls"])
    assert [one.name for one in verdicts if not one.holds] == ["TLS / Redis, every cell"]


def test_slow_lookups_fail_the_p50_and_p99_targets() -> None:
    given = rows()
    for key in [key for key in given if key.op is Op.LOOKUP]:
        given[key] = replace(given[key], sample=Sample(None, 61.0, 5_001.0))
    assert broken(given) == {"p50 of a lookup", "p99 of a lookup beside a bulk load"}
