"""The tokens that `kvorum status` shows as supplied, against vLLM's own metrics."""

import itertools
from collections import Counter

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client.engines.vllm.waiting.prefetch import Prefetcher
from tests.engines.vllm.engine import intercept, start
from tests.engines.vllm.models import save_family, tokens
from tests.integration.support.settling import eventually
from tests.integration.support.supply import push_to_disk, status_json, supplied
from tests.integration.support.usage import flush

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PROMPT, HIT = 700, 640
SOURCES = {"memory_tokens": "host", "disk_tokens": "disk", "remote_tokens": "p2p"}


@pytest.fixture
def cluster():
    sizes = {"memory_bytes": 32 << 20, "disk_bytes": 512 << 20}
    settings = LocalSettings(zones=1, hosts=2, start_s=600, **sizes)
    with LocalCluster(settings) as running:
        yield running


def counted_by_vllm(engine):
    found = Counter()
    for one in engine.llm.get_metrics():
        if one.name == "vllm:prompt_tokens":
            found["prompt_tokens"] += one.value
        elif one.name.startswith("vllm:prompt_tokens_") and "source" in one.labels:
            found[one.labels["source"]] += one.value
    return found


def assert_each_source_once(cluster, capsys, engine):
    flush(engine.client)
    (model,) = (one for one in status_json(cluster, capsys)["models"] if one["names"])
    account = model["last_hour"]["tokens"]
    # An engine cannot tell why a load has failed, and counts it under the most common cause.
    assert [account[name] for name in ("remote", "memory", "disk", "evicted")] == [HIT] * 4


@pytest.mark.parametrize("kind", ["llama", "gemma3_text"], ids=["blocks", "rows"])
def test_only_loaded_tokens_count_and_vllm_names_their_source(
    cluster, tmp_path, monkeypatch, capsys, kind
):
    model = save_family(tmp_path, kind)
    moved, lost, cold = (tokens(PROMPT, name) for name in ("moved", "lost", "cold"))
    requests = itertools.count(3)
    with start(model, cluster, {"host": "host-0"}) as engine:
        engine.generate_all([moved, lost])

    def check(prompt, expected, *, forget=True):
        """Generate, compare the status with `expected`, and return what vLLM has counted."""
        total = next(requests) * PROMPT
        before = supplied(cluster, capsys, prompt_tokens=total - PROMPT)
        in_vllm = counted_by_vllm(engine)
        if forget:
            engine.forget()
        engine.generate_all([prompt])
        assert supplied(cluster, capsys, prompt_tokens=total) - before == {
            "prompt_tokens": PROMPT,
            **expected,
        }
        grown = counted_by_vllm(engine) - in_vllm
        assert grown["prompt_tokens"] == PROMPT
        return grown

    def check_hit(prompt, name):
        grown = check(prompt, {"tokens": HIT, name: HIT})
        assert grown[SOURCES[name]] == grown["external_kv_transfer"] == HIT

    with start(model, cluster, {"host": "host-1"}, disable_log_stats=False) as engine:
        check_hit(moved, "remote_tokens")
        check_hit(moved, "memory_tokens")

        found_blocks = engine.client.stats.found_blocks
        assert check(moved, {}, forget=False)["device"] >= HIT
        eventually(lambda: engine.client.stats.found_blocks > found_blocks, "its lookup was a hit")

        check(cold, {})
        push_to_disk(cluster, capsys, engine.client.namespace, "host-1")
        check_hit(cold, "disk_tokens")

        # The holder stops responding between the lookup and the copy.
        fetches = []

        def lose_holder(*_, **__):
            if not fetches:
                fetches.append(True)
                cluster.kill("host-0")

        for owner, method in ((Prefetcher, "start"), (None, "load")):
            intercept(monkeypatch, method, lose_holder, owner)
        assert check(lost, {})["local_compute"] == PROMPT
        assert fetches
        assert_each_source_once(cluster, capsys, engine)
