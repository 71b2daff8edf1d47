"""`bench.serving --paced`: its marks, workloads and figures, and a short run on real engines."""

import itertools
import json
import os
import shutil
import socket
import subprocess
import sys
from collections import Counter

import numpy as np
import pytest

from bench.serving import traffic
from bench.serving.paced import measurement, workloads
from bench.serving.paced.fleets import FLEETS
from bench.serving.paced.gpu import PAGE_TOKENS, Chunk, Counts, MarkedKv
from bench.serving.paced.network import NetworkMeter
from bench.serving.report import summarize
from kvorum.tools.engine.process import EngineError
from kvorum.tools.engine.server import Completion
from tests.engines.environments import ROOT

TOKENS = np.arange(3 * PAGE_TOKENS + 5, dtype=np.int32)
CACHE_SHAPE = (4, 8, 8_192)  # layers, pages, words
COMPLETION = Completion([1], 0, 0.1, [], {})


def compute(tokens=TOKENS, splits=()):
    """Return the three full pages of a prompt, as [layer, page, word]."""
    memory = np.zeros(CACHE_SHAPE, np.uint64)
    kv = MarkedKv(memory)
    for start, end in itertools.pairwise([0, *splits, len(tokens)]):
        assert kv.step({"a": Chunk.of(tokens[:end], start, range(4))}) == Counts(end - start, 0, 0)
    return memory[:, :3]


def wrong_after_restoring(pages):
    memory = np.zeros(CACHE_SHAPE, np.uint64)
    kv = MarkedKv(memory)
    memory[:, [6, 2, 5]] = pages
    counts = kv.step({"b": Chunk.of(TOKENS, 3 * PAGE_TOKENS, [6, 2, 5, 0])})
    assert (counts.computed_tokens, counts.checked_pages) == (5, 3)
    return counts.wrong_pages


def test_pages_are_finite_and_independent_of_chunking():
    pages = compute(splits=(100, 255, 256))
    assert np.array_equal(pages, compute())
    assert np.isfinite((pages.view(np.uint16).astype(np.uint32) << 16).view(np.float32)).all()
    assert wrong_after_restoring(pages) == 0


@pytest.mark.parametrize(("damaged_page", "wrong_pages"), [(0, 0), (1, 1), (2, 1)])
def test_only_the_pages_of_a_window_are_checked(damaged_page, wrong_pages):
    memory = np.zeros(CACHE_SHAPE, np.uint64)
    kv = MarkedKv(memory, window=2 * PAGE_TOKENS)
    kv.step({"a": Chunk.of(TOKENS, 0, range(4))})
    memory[:, damaged_page] = compute()[:, damaged_page]  # the same tokens in another group
    assert kv.step({"b": Chunk.of(TOKENS, 3 * PAGE_TOKENS, range(4))}) == Counts(5, 2, wrong_pages)


def test_swapped_pages_and_layers_are_wrong():
    assert wrong_after_restoring(compute()[:, [1, 0, 2]]) == 2
    assert wrong_after_restoring(compute()[[0, 1, 3, 2]]) == 3


def test_pages_of_another_prefix_are_wrong():
    other = TOKENS.copy()
    other[PAGE_TOKENS] += 1
    assert wrong_after_restoring(compute(other)) == 2


@pytest.mark.parametrize("first_word", [0, 1, 4_000, 7_680])
def test_any_corrupt_4_kib_are_wrong(first_word):
    pages = compute()
    pages[3, 1, first_word : first_word + 512] = 0
    assert wrong_after_restoring(pages) == 1


@pytest.mark.parametrize(("workload", "sticky"), [("agents", 0.85), ("random", 0.25)])
@pytest.mark.parametrize("scale", [workloads.SHORT, workloads.LONG], ids=["short", "long"])
def test_conversations_move_and_outgrow_the_hosts_memory(workload, sticky, scale):
    requests = workloads.conversations(workload, scale)
    stays = [a.engine == b.engine for turns in requests for a, b in itertools.pairwise(turns)]
    assert np.mean(stays) == pytest.approx(sticky, abs=0.08)  # two standard deviations
    kv_bytes = scale.token_bytes * sum(workloads.kv_tokens(turns[-1]) for turns in requests)
    assert workloads.HOSTS * workloads.HOST_MEMORY_BYTES < kv_bytes < workloads.HOST_DISK_BYTES


def test_rollout_sends_every_turn_around_one_restart_per_engine():
    (turns,) = requests = workloads.conversations(
        "rollout", workloads.SHORT._replace(conversations=1)
    )
    stages = workloads.between_restarts(requests)
    assert len(stages) == len(workloads.ENGINE_HOSTS) + 1
    assert [turn for (stage,) in stages for turn in stage] == turns


def test_only_requests_of_a_lost_engine_are_retried():
    class Working:
        def complete(self, *_, **__):
            return COMPLETION

    class Failing:
        is_killed = False

        def complete(self, *_, **__):
            if self.is_killed:
                router.lost.add(0)
            raise EngineError("connection reset")

    router, requests = traffic.Router([Failing(), Working()]), [[traffic.Turn(0, [8], [9])] * 2]
    assert len(traffic.send(router, requests).errors) == 2
    Failing.is_killed = True
    assert traffic.send(router, requests).answered == requests[0]


def test_hits_are_the_tokens_that_no_gpu_computed():
    turns = [traffic.Turn(0, [8] * length, [9]) for length in (300, 340)]
    run = traffic.Run(completions=[COMPLETION] * 2, answered=turns, seconds=1.0)
    totals = Counter(computed_tokens=512, network_bytes=5 << 20, wrong_pages=1)
    row = measurement.figures_of([turns], run, totals, 40 << 10) | {"plan_hit_ratio": None}
    assert (row["hit_ratio"], row["delivered"]) == (0.2, 0.5)
    assert row["network_bytes_per_computed"] == 0.25
    clean = row | {"wrong": 0}
    assert summarize([clean, row, clean], measurement.FIGURES)["wrong"] == 1


@pytest.mark.skipif(not shutil.which("ss"), reason="needs ss")
@pytest.mark.parametrize(("echo_machine", "expected_bytes"), [(0, 0), (1, 2_000)])
def test_only_bytes_between_machines_count(echo_machine, expected_bytes):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        with listener.accept()[0] as accepted:
            echo = subprocess.Popen([shutil.which("cat")], stdin=accepted, stdout=accepted)
    with echo, client:
        client.sendall(b"before")
        client.recv(6, socket.MSG_WAITALL)
        meter = NetworkMeter({os.getpid(): 0, echo.pid: echo_machine})
        with meter.sampling():
            client.sendall(bytes(1_000))
            client.recv(1_000, socket.MSG_WAITALL)
    meter.sample()  # a closed connection keeps its count
    assert meter.total_bytes == expected_bytes


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.alone
@pytest.mark.timeout(1_800)
def test_every_system_restores_correct_pages():
    if not (ROOT / ".venv/engines/lmcache.stamp").exists():
        pytest.skip("needs the environments of `make test-engines`")
    command = ["-m", "bench.serving", "--paced", "--workloads=random", "--conversations=4"]
    rows = json.loads(subprocess.check_output([sys.executable, *command, "--json"], cwd=ROOT))[
        "rows"
    ]
    assert [row["system"] for row in rows] == list(FLEETS)
    assert {(row["failed"], row["wrong"], row.get("error")) for row in rows} == {(0, 0, None)}
    assert all(row["checked_pages"] and 0 < row["delivered"] <= 1 for row in rows)
    assert [row["network_bytes"] > 0 for row in rows] == [False] * 4 + [True] * 6
    assert rows[-1]["plan_hit_ratio"] == pytest.approx(0.78, abs=0.05)  # all of it fits
