"""`kvorum autoscale advise` on real nodes, before and after they have served lookups."""

from dataclasses import replace

import pytest

from kvorum.client import Client
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S, Prompt, load, store
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

LARGE = replace(TENSORS, head_size=128)  # nodes sample blocks in proportion to their size


def test_advise_recommends_a_size_for_idle_and_loaded_clusters(cluster, kvorum, tmp_path):
    command = ("autoscale", "advise", "--cluster", str(cluster.cluster_file), "--window", "0.5s")
    idle = kvorum(*command, "--json").value
    assert (idle["shards"], idle["recommended_shards"]) == (1, 1)
    assert idle["rows"][0]["hit_ratio"] is None
    (warning,) = idle["warnings"]
    assert "too few lookups" in warning

    with Client(
        cluster.endpoints, namespace="advise", fingerprint=LARGE, zone="a", settings=NO_HEDGING
    ) as client:
        client.connect(TIMEOUT_S)
        prompts = [Prompt.draw(4, seed, fingerprint=LARGE) for seed in range(25)]
        for prompt in prompts:
            store(client, prompt)
        for prompt in prompts * 4:
            load(client, prompt.tokens)

    price = ("--set", "cost.compute_per_node_hour=2", "--set", "cost.storage_per_gib_hour=16")
    rows = kvorum(*command, *price, "--json").value["rows"]
    assert [row["cost_per_hour"] for row in rows[:2]] == [9, 18]
    assert rows[0]["hit_ratio"] > 0.5
    text = kvorum(*command, "--plot", str(tmp_path / "advice.svg")).out
    assert "Recommended: 1 shard; now 1." in text
    assert "Warning" not in text
    assert "hit ratio" in (tmp_path / "advice.svg").read_text()


def test_a_wrong_token_is_an_error(kvorum):
    called = kvorum("autoscale", "advise", "--admin-token", "x" * 32, "--window", "0.1s")
    assert called.code == 1
    assert "UNAUTHENTICATED" in called.err
