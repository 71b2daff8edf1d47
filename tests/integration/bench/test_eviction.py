"""The eviction benchmark command: its JSON output and policy selection."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from bench.eviction import FRACTIONS, main

pytestmark = [pytest.mark.slow, pytest.mark.release]

BLOCK_TOKENS = 4
CHAINS = 50


def written(path: Path, turns: int) -> Path:
    """Write a trace of two-block prompts, each requested `turns` times."""
    requests = CHAINS * turns
    np.savez(
        path,
        meta=np.frombuffer(json.dumps({"block_size": BLOCK_TOKENS}).encode(), np.uint8),
        node_parent_delta=np.where(np.arange(2 * CHAINS) % 2, 1, np.arange(2 * CHAINS) + 1),
        leaf=np.arange(requests) % CHAINS * 2 + 1,
        ts_ms=np.arange(requests) * 1_000,
        input_len=np.full(requests, 2 * BLOCK_TOKENS),
    )
    return path


def rows_of(*arguments: str) -> list[dict[str, object]]:
    ran = CliRunner().invoke(main, [*arguments, "--json"], catch_exceptions=False)
    assert ran.exit_code == 0, ran.output
    rows: list[dict[str, object]] = json.loads(ran.output)["rows"]
    return rows


def test_json_has_a_row_for_each_policy_and_size(tmp_path: Path) -> None:
    """Goal: scripts find the default, radix LRU and the optimum by these names and fields."""
    trace, warm = written(tmp_path / "chat.npz", 3), written(tmp_path / "before.npz", 1)
    rows = rows_of("--trace", str(trace), "--warm", str(warm))
    fields = "trace policy capacity_fraction capacity_blocks token_hit_ratio us_per_request"
    assert all(list(row) == fields.split() for row in rows)
    policies = {"optimum", "default", "radix_lru", "lfu", "lru_k", "hybrid", "s3_fifo"}
    assert len(rows) == len(policies) * len(FRACTIONS)
    assert {(row["policy"], row["capacity_fraction"]) for row in rows} == {
        (policy, fraction) for policy in policies for fraction in FRACTIONS
    }
    assert {row["trace"] for row in rows} == {"chat"}
    best = [row for row in rows if row["policy"] == "optimum"]
    assert [row["capacity_blocks"] for row in best] == [1, 2, 5, 10, 25]
    assert best[-1]["token_hit_ratio"] == 0.25


def test_policy_is_selected_by_row_name_or_setting_name(tmp_path: Path) -> None:
    trace = str(written(tmp_path / "chat.npz", 1))
    for name, row in (("learned", "default"), ("radix-lru", "radix_lru"), ("lru_k", "lru_k")):
        assert {one["policy"] for one in rows_of("--trace", trace, "--policy", name)} == {row}


@pytest.mark.parametrize("shards", [1, 4])
def test_full_arenas_of_a_cluster_hold_only_reachable_blocks(tmp_path, shards):
    """Random requests for 16k-token documents that are twice the capacity."""
    documents, blocks, requests = 24, 16, 120
    numbers = np.arange(documents * blocks)
    np.savez(
        tmp_path / "documents.npz",
        meta=np.frombuffer(json.dumps({"block_size": 1024}).encode(), np.uint8),
        node_parent_delta=np.where(numbers % blocks, 1, numbers + 1),
        leaf=np.random.default_rng(1).integers(documents, size=requests) * blocks + blocks - 1,
        ts_ms=np.arange(requests) * 1_000,
        input_len=np.full(requests, blocks * 1024),
    )
    trace = f"--trace={tmp_path / 'documents.npz'}"
    (row,) = rows_of(trace, "--policy=default", "--size=50", f"--shards={shards}")
    assert row["reachable_ratio"] >= 0.95
    assert 0.35 < row["token_hit_ratio"] < 0.8
