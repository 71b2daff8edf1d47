"""`bench.host`: its accounting, the plan's table, and a short run of the real workers."""

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import click
import pytest

from bench.host import publish, report, results
from bench.host.shapes import SHAPES
from bench.host.threads import OTHER, Thread, since
from kvorum.tools.plan import rates

ROOT = Path(__file__).parents[3]


def rows_of(shape, ms):
    """Return all rows of a shape. Those with real bytes cost ten times as much."""
    common = {"shape": shape, "prompt_tokens": 128, "gb": 1.0, "errors": []}
    rows = [common | {"part": "flows", "operation": "remote_load", "flows": 100 / ms}]
    for part, factor in (("bytes", 10), ("serial", 1)):
        seconds = factor * ms / 1000
        used = {Thread("data", "main", 1): seconds, Thread("engines", "load", 2): 2 * seconds}
        row = common | {"part": part} | results.costs(used, 1.0)
        rows += [row | {"operation": operation} for operation in results.OPERATIONS]
    return rows


def test_a_thread_that_ends_counts_only_its_new_time():
    ended, other = Thread("data", "copy", 7), Thread("data", OTHER, 0)
    assert since(Counter({ended: 5, other: 1}), Counter({other: 8})) == {other: 2}


def test_the_busiest_event_loop_sets_the_rate():
    used = {
        Thread("data", "main", 1): 0.2,
        Thread("data", "copy", 2): 0.9,
        Thread("engines", "client", 3): 0.15,
        Thread("engines", "client", 4): 0.15,
    }
    found = results.costs(used, 2.0)
    assert (found["busiest_thread"], found["gb_per_s_max"]) == ("data/main", 10)
    assert found["threads_ms_per_gb"]["engines"] == {"client": 150}
    assert (found["node_ms_per_gb"], found["loop_ms_per_gb"]) == (550, 100)


def test_the_plans_table_has_the_worst_shape_of_each_route():
    rows = [row for at, shape in enumerate(SHAPES, 1) for row in rows_of(shape, at)]
    table = json.loads(publish.table_of(rows))
    store = {"engine_ms_per_gb": 40, "node_ms_per_gb": 20, "loop_ms_per_gb": 2}
    assert (table["direct"]["store"], table["direct"]["flows"]) == (store, 50)
    assert table["direct"]["remote_load"]["loop_ms_per_gb"] == 20
    assert list(table) == list(rates.Route)
    assert tuple(table["direct_latent"]) == rates.RouteCosts._fields
    assert tuple(table["direct_latent"]["store"]) == rates.Cost._fields


def test_incomplete_and_invalid_rows_are_not_published():
    rows = [row for shape in SHAPES for row in rows_of(shape, 1)]
    with pytest.raises(click.ClickException, match="lack rows: direct_latent"):
        publish.table_of([row for row in rows if row["shape"] != "deepseek-v3"])
    with pytest.raises(click.ClickException, match="have errors"):
        publish.table_of([*rows, rows[0] | {"errors": ["moved 0 of 128 tokens"]}])


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.alone
@pytest.mark.timeout(900)
def test_each_operation_takes_its_path_with_distinct_and_with_equal_kv():
    if not (ROOT / ".venv/engines/vllm/bin/python").exists():
        pytest.skip("needs vLLM's environment of `make test-engines`")
    shapes = ["--shape=deepseek-v3", "--shape=llama-3-70b"]
    command = ["-m", "bench.host", *shapes, "--tokens=16384", "--real-mib=256", "--json"]
    found = json.loads(subprocess.check_output([sys.executable, *command], cwd=ROOT))
    assert [row["errors"] for row in found["rows"]] == [[]] * 16
    assert list(found["routes"]) == ["direct", "direct_latent"]
    assert all(entry["store"]["loop_ms_per_gb"] > 0 for entry in found["routes"].values())
    assert report.describe(found["rows"]).count("llama-3-70b") == 8
