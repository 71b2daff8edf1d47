"""The checkpoint benchmark, on a generated conversation that branches in its middle."""

import json

import numpy as np
import pytest
from click.testing import CliRunner

from bench import checkpoints, prefix_tree
from bench.checkpoints import SHAPES, Engine, chains_of, replay

BLOCKS, SHARED = 100, 70


def written(path, block_tokens=64):
    """Write three requests: a prompt, one that leaves it after `SHARED` blocks, and the first."""
    delta = np.ones(2 * BLOCKS - SHARED, np.int64)
    delta[BLOCKS] = BLOCKS - SHARED + 1
    np.savez(
        path,
        meta=np.frombuffer(json.dumps({"block_size": block_tokens}).encode(), np.uint8),
        node_parent_delta=delta,
        leaf=[BLOCKS - 1, len(delta) - 1, BLOCKS - 1],
        ts_ms=[0, 1, 2],
        input_len=[BLOCKS * block_tokens] * 3,
    )
    return path


@pytest.fixture
def path(tmp_path):
    return written(tmp_path / "trace.npz")


@pytest.mark.parametrize(
    ("model", "interval", "hits"),
    [
        ("gpt-oss-120b", 0, [0, 0, 6400]),
        ("gpt-oss-120b", 1024, [0, 4096, 6400]),
        ("gpt-oss-120b", None, [0, 4096, 6400]),
        ("qwen3.5-27b", 0, [0, 0, 8 * 784]),
        ("qwen3.5-27b", 1024, [0, 4 * 784, 8 * 784]),
    ],
)
def test_a_branch_hits_at_the_last_checkpoint_before_it(path, model, interval, hits):
    trace = prefix_tree.load(path)
    engine = Engine(trace, SHAPES[model], interval, np.inf)
    assert [engine.serve(chain) for chain in chains_of(trace)] == hits


def test_a_cache_of_one_prompt_stores_the_first_prompt_twice(path):
    trace, shape = prefix_tree.load(path), checkpoints.Shape(1, 64, sparse_row_bytes=0)
    result = replay(trace, chains_of(trace), Engine(trace, shape, 0, BLOCKS * 64))
    assert result == (2 * SHARED / (3 * BLOCKS), (3 * BLOCKS - 2 * SHARED) * 64)


def test_the_command_counts_the_bytes_of_full_attention_and_of_its_checkpoints(path):
    arguments = ["--trace", str(path), "--model", "gpt-oss-120b", "--json"]
    output = CliRunner().invoke(checkpoints.main, arguments, catch_exceptions=False).output
    rows = {row["interval"]: row for row in map(json.loads, output.splitlines())}
    full_tokens = (2 * BLOCKS - SHARED) * 64
    assert rows["ideal"]["lru"]["stored_bytes"] == full_tokens * 36_864
    # Two checkpoints are at the prompts' ends, and four in the pack in which they diverge.
    packs, tails, windows = (12 + 4) * 512, 2 * 256 + 384, 6 * 128
    assert rows["0"]["lru"]["stored_bytes"] == (packs + tails + windows) * 36_864


def test_blocks_that_are_longer_than_a_row_are_refused(tmp_path):
    path = written(tmp_path / "coarse.npz", block_tokens=512)
    ran = CliRunner().invoke(checkpoints.main, ["--trace", str(path)])
    assert ran.exit_code == 2
    assert "512 tokens: expected at most 64" in ran.output
