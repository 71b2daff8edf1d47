"""The account of prompt tokens and the served names, from both formats to the commands."""

import itertools
import json
import secrets

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.main import run
from kvorum.client import Client, ClientSettings, NamespacePolicy
from kvorum.core.fingerprint import opaque_fingerprint
from tests.integration.support.settling import eventually
from tests.integration.support.supply import status_json
from tests.integration.support.usage import flush
from tests.integration.vllm.fake_engine import tokens
from tests.integration.vllm.fleets import engines
from tests.integration.vllm.test_origins import delete

HIT = 512
PROMPT = tokens(HIT + 1, "account")
ASK = {"kvorum": {"account": True}}


def account_of(engine, prompt, *, is_warm=False, params=ASK, **fields):
    if not is_warm:
        engine.side.provenance.origins.invalidate_all()
    request = engine.add(prompt, kv_transfer_params=params, **fields)
    engine.settle()
    return request.response["kvorum"]["account"]


@pytest.mark.parametrize("kind", ["blocks", "windows"])
def test_each_token_is_counted_once_under_its_model(kind, shared_cluster, capsys):
    model, salt = f"Team/{secrets.token_hex(4)}", {"cache_salt": "mine"}
    with engines(kind, shared_cluster.endpoints, model) as start:
        engine = start()
        assert account_of(engine, PROMPT, **salt) == {"new": HIT + 1}
        assert account_of(engine, PROMPT, **salt) == {"memory": HIT, "new": 1}
        capped = ASK | {"max_load_tokens": 0}
        assert account_of(engine, PROMPT, params=capped, **salt) == {"bypassed": HIT, "new": 1}

        # Without a salt, a cause would show that another caller has sent the prompt.
        assert account_of(engine, PROMPT) == {"computed": HIT + 1}
        delete(engine, PROMPT)
        assert account_of(engine, PROMPT) == {"computed": HIT + 1}
        flush(engine.side.client)

        def reported():
            found = status_json(shared_cluster, capsys)["models"]
            return next(one for one in found if one["namespace"] == engine.side.client.namespace)

        found = eventually(reported, holds=lambda one: one["engines"]["serving"] == 1)
        counts = {name: count for name, count in found["last_hour"]["tokens"].items() if count}
        assert counts == {"new": 2 * HIT + 5, "memory": HIT, "bypassed": HIT, "removed": HIT}
        assert found["total"]["saved_gpu_s"] == HIT * found["prefill_gpu_s_per_token"] > 0
        assert found["names"] == [model]

    assert (
        run(["namespace", "show", model, "--json", "--endpoints", shared_cluster.endpoints[0]]) == 0
    )
    shown = json.loads(capsys.readouterr().out)
    assert (shown["name"], shown["use"]["engines"]["serving"]) == (found["namespace"], 0)


def lease_all_memory(cluster, host):
    with Client(
        cluster.endpoints,
        namespace="filler",
        fingerprint=opaque_fingerprint("filler", block_tokens=16),
        policy=NamespacePolicy(locality="host"),
        settings=ClientSettings(host=host),
    ) as client:
        client.connect(60)
        prompts = ([number] * 16 for number in itertools.count())
        for size in (1 << 20, 1 << 16, 1 << 12):
            while client.store(prompt := next(prompts), [bytes(size)]):
                client.lookup(prompt, lease_s=60, budget_s=10)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["blocks", "full rows"])
def test_a_remote_hit_without_room_at_home_is_evicted(kind):
    with (
        LocalCluster(LocalSettings(zones=1, hosts=2, memory_bytes=16 << 20)) as cluster,
        engines(kind, cluster.endpoints) as start,
    ):
        writer, reader = start(host="host-1"), start()
        assert account_of(writer, PROMPT, cache_salt="mine") == {"new": HIT + 1}
        lease_all_memory(cluster, "host-0")
        assert account_of(reader, PROMPT, cache_salt="mine") == {"evicted": HIT, "new": 1}
