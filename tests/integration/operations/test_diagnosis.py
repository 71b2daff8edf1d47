"""The tasks "explain a miss" and "find a slow node", by command, on real nodes with mutual TLS."""

from __future__ import annotations

import json
import re
import threading

import pytest

from kvorum.cli.main import run
from kvorum.client import Tier
from tests.integration.operations.observed import observed_cluster
from tests.integration.support.prompts import Prompt, store
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def observed(tmp_path_factory):
    with observed_cluster(tmp_path_factory.mktemp("diagnosis")) as running:
        yield running


@pytest.fixture
def kvorum(observed, monkeypatch, capsys):
    for name, value in observed.environment.items():
        monkeypatch.setenv(name, value)

    def call(*args):
        code, out = run(args), capsys.readouterr().out
        return code, json.loads(out) if "--json" in args else out

    return call


def naming(namespace, tokens):
    return "--namespace", namespace, "--tokens", ",".join(map(str, tokens))


def cause(kvorum, namespace, tokens):
    code, value = kvorum("explain", "--json", *naming(namespace, tokens))
    assert code == (0 if value["cause"] is None else 3)
    return value["cause"]


@pytest.mark.smoke
def test_explain_follows_a_prompt_in_a_models_namespace(observed, kvorum):
    prompt = Prompt.draw(3, 1)
    assert cause(kvorum, "chat", prompt.tokens) == "NO_NAMESPACE"
    with observed.client("chat") as client:
        assert cause(kvorum, "chat", prompt.tokens) == "NEVER_STORED"
        store(client, prompt)
    assert cause(kvorum, "chat", prompt.tokens) is None
    assert cause(kvorum, "chat", prompt.tokens[:5]) == "TOO_SHORT"
    assert kvorum("lookup", "--json", *naming("chat", prompt.tokens))[1]["tokens_found"] == 48

    _, text = kvorum("explain", *naming("chat", [*prompt.tokens[:40], *range(20)]))
    assert "cached: 32 of 60 tokens, 2 of 3 blocks\nfirst miss: tokens 32 to 47," in text
    assert "cause: NEVER_STORED." in text

    assert kvorum("namespace", "invalidate", "chat")[0] == 0
    assert cause(kvorum, "chat", prompt.tokens) == "INVALIDATED"
    assert cause(kvorum, "chat", Prompt.draw(1, 2).tokens) == "NEVER_STORED"


def test_explain_reports_expiry_eviction_files_and_the_strong_tier(observed, kvorum, tmp_path):
    prompt = Prompt.draw(2, 3)
    with observed.client("brief", ttl_s=1) as client:
        store(client, prompt)
    eventually(lambda: cause(kvorum, "brief", prompt.tokens) == "EXPIRED", "expiry")

    with observed.client("small", quota_bytes=64 << 10, replicas=3) as client:
        prompts = [Prompt.draw(2, 4, seed) for seed in range(20)]
        for one in prompts:
            store(client, one)
        lost = eventually(
            lambda: [one for one in prompts if client.stat(one.tokens)[-1].reason], "an eviction"
        )
    assert cause(kvorum, "small", lost[0].tokens) == "EVICTED"

    with observed.client("durable", tier=Tier.STRONG) as client:
        store(client, prompt)
    assert cause(kvorum, "durable", prompt.tokens) is None
    kvorum("namespace", "invalidate", "durable")
    assert cause(kvorum, "durable", prompt.tokens) == "INVALIDATED"

    (tmp_path / "file").write_text("content")
    kvorum("put", str(tmp_path / "file"), "--name", "kept")
    assert [kvorum("explain", name)[0] for name in ("kept", "other")] == [0, 3]


def test_status_names_a_node_that_is_paused_most_of_the_time(observed, kvorum):
    cluster, done = observed.cluster, threading.Event()

    def stutter():
        while not done.wait(0.03):
            cluster.pause("kvorum-b-0")
            done.wait(0.3)
            cluster.resume("kvorum-b-0")

    thread = threading.Thread(target=stutter)
    thread.start()
    try:
        eventually(
            lambda: kvorum("status")[1],
            "the slow node is named",
            holds=lambda text: re.search(r"slow: .*kvorum-b-0(?s:.*)\nkvorum-b-0 .* ms slow", text),
        )
    finally:
        done.set()
        thread.join()


def test_explain_reports_a_restart_and_dead_replicas(observed, kvorum):
    prompt, cluster = Prompt.draw(2, 5), observed.cluster
    with observed.client("before") as client:
        store(client, prompt)
    for member in cluster.members:
        cluster.kill(member.name)
    for member in cluster.members:
        cluster.restart(member.name)
    with observed.client("after"):
        assert cause(kvorum, "after", prompt.tokens) == "NEVER_STORED"
    _, value = kvorum("explain", "--json", *naming("before", prompt.tokens))
    assert (value["cause"], value["certain"]) == ("RESTARTED", False)

    cluster.kill(next(one["node"] for one in value["replicas"] if one["home"]))
    assert cause(kvorum, "before", prompt.tokens) == "NODE_DOWN"
