"""Caches that are created at import work in the workers of a forking server."""

import json
import subprocess
import sys

import pytest

PROGRAM = """
import json, multiprocessing, os, sys
from kvorum.client import prompts

store = prompts.PromptStore(sys.argv[1], name=sys.argv[2], timeout_s=20)
tool = prompts.ToolCache(store).cached(600, name="pid")(lambda: os.getpid())
cache = prompts.SemanticCache(store, prompts.Embedder(lambda _: [1, 0], "constant"))
if sys.argv[3] == "True":
    store.connect(20)

def work(prompt):
    return os.getpid(), tool(), cache.get_or_compute(prompt, os.getpid, model="m")

with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
    print(json.dumps([pool.apply(work, [prompt]) for prompt in ("Why?", "why")]))
"""


def run(cluster, store, *, connects):
    command = [sys.executable, "-c", PROGRAM, ",".join(cluster.endpoints), store.name]
    done = subprocess.run(
        [*command, str(connects)], capture_output=True, text=True, check=True, timeout=120
    )
    return *json.loads(done.stdout), done.stderr


@pytest.mark.slow
def test_forked_workers_share_results(cluster, store):
    first, second, _ = run(cluster, store, connects=False)
    assert first[1:] == second[1:] == [first[0]] * 2
    assert second[0] != first[0]


@pytest.mark.slow
def test_workers_of_a_connected_parent_compute_and_log_the_reason(cluster, store):
    first, second, log = run(cluster, store, connects=True)
    assert (first, second) == ([first[0]] * 3, [second[0]] * 3)
    assert "forked after its parent had contacted the cluster" in log
