"""The supplied tokens without host nodes.

The tests with real engines are in `tests/engines`.
"""

import json
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.main import run
from kvorum.client import Client
from kvorum.client.engines.shared.sources import count_by_source, prompt_runs
from tests.integration.operations.observed import http_get
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S, Prompt, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.supply import push_to_disk, status_json, supplied
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

SETTINGS = LocalSettings(zones=1, memory_bytes=16 << 20, disk_bytes=512 << 20)
TOKENS = 2 * TENSORS.block_tokens


@contextmanager
def connected(cluster, transport="auto"):
    settings = replace(NO_HEDGING, transport=transport)
    with Client(cluster.endpoints, namespace="chat", fingerprint=TENSORS, settings=settings) as one:
        one.connect(TIMEOUT_S)
        yield one


def serve(client, prompt):
    """Load a prompt and report it, as an engine's connector does."""
    hit = client.lookup(prompt.tokens, budget_s=TIMEOUT_S)
    tokens = count_by_source(prompt_runs(client, hit.blocks), 0, hit.tokens)
    assert same_kv(client.fetch(hit, deadline_s=TIMEOUT_S), prompt)
    client.core.operations.tallies.record_supply(tokens, 2 * hit.tokens)


@pytest.mark.parametrize(
    ("transport", "in_memory"),
    [("auto", "memory_tokens"), ("tcp", "remote_tokens"), ("grpc", "remote_tokens")],
)
def test_the_status_and_its_page_show_a_members_disk_and_memory(capsys, transport, in_memory):
    prompt = Prompt.draw(2, 1)
    with LocalCluster(SETTINGS) as cluster, connected(cluster, transport) as client:
        store(client, prompt)
        push_to_disk(cluster, capsys, "chat")
        status = status_json(cluster, capsys)
        assert status["supplied"] is None
        assert status["total"]["lookup_hits"]

        serve(client, prompt)
        assert supplied(cluster, capsys, tokens=TOKENS)["disk_tokens"] == TOKENS
        store(client, recent := Prompt.draw(2, 2))
        serve(client, recent)
        expected = {"disk_tokens": TOKENS, in_memory: TOKENS, "prompt_tokens": 4 * TOKENS}
        found = supplied(cluster, capsys, tokens=2 * TOKENS)
        assert found == Counter(expected, tokens=2 * TOKENS)

        run(["status", "--endpoints", cluster.endpoints[0]])
        assert "supplied 50.0% of prompt tokens, health ok" in capsys.readouterr().out

        def is_sampled(page):
            samples = filter(None, (sample["supplied"] for sample in page["samples"]))
            return sum(one["tokens"] for one in samples) == 2 * TOKENS

        url = status["nodes"][0]["http_url"]
        page = eventually(lambda: json.loads(http_get(f"{url}/status.json")), holds=is_sampled)
        assert page["supplied"] == status_json(cluster, capsys)["supplied"]
