"""Kvorum beside NIXL in a `MultiConnector`, as fleets with separate prefill and decode run it."""

import contextlib
import re

import pytest
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer import get_kv_transfer_group

from kvorum.core.errors import InvalidArgumentError
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from kvorum.tools.local.ports import free_ports
from tests.engines.vllm.engine import intercept, start
from tests.engines.vllm.families import TinyServer
from tests.engines.vllm.models import save_family, tokens
from tests.engines.vllm.server import kvorum_config, read_url
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

NIXL = {"kv_connector": "NixlConnector", "kv_role": "kv_both", "kv_buffer_device": "cpu"}


def multi(*connectors, policy="recompute"):
    return {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": policy,
        "kv_connector_extra_config": {"connectors": list(connectors)},
    }


def nixl_on_loopback():
    return {
        "UCX_TLS": "tcp",
        "UCX_NET_DEVICES": "lo",
        "VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1",
        "VLLM_NIXL_SIDE_CHANNEL_PORT": str(free_ports(1)[0]),
    }


@pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
@pytest.mark.parametrize("order", [1, -1], ids=["nixl first", "kvorum first"])
def test_a_prompt_is_restored_and_a_failed_load_recomputes(
    cluster, tmp_path, monkeypatch, kind, order
):
    for name, value in nixl_on_loopback().items():
        monkeypatch.setenv(name, value)
    connectors = [NIXL, kvorum_config(endpoints=cluster.endpoints[0])][::order]
    config, prompt = KVTransferConfig(**multi(*connectors)), tokens(700, f"multi {order}")
    with start(save_family(tmp_path, kind, seed=20), cluster, kv_transfer_config=config) as engine:
        engine.assert_restores(prompt, 640)
        intercept(monkeypatch, "load", lambda *_, **__: 1 / 0)
        engine.generate(prompt).assert_equals(engine.recompute(prompt))


@pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
def test_a_policy_that_would_fail_requests_is_refused(cluster, tmp_path, kind):
    config = KVTransferConfig(**multi(kvorum_config(endpoints=cluster.endpoints[0]), policy="fail"))
    with (
        pytest.raises(InvalidArgumentError, match='"kv_load_failure_policy": "recompute"'),
        start(save_family(tmp_path, kind), cluster, kv_transfer_config=config),
    ):
        pass


@pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
def test_prefill_uses_kvorum_and_decode_gets_the_prompt_from_prefill(cluster, tmp_path, kind):
    model, prompt, (port,) = save_family(tmp_path, kind, seed=21), tokens(700, "pd"), free_ports(1)
    kvorum = kvorum_config(endpoints=cluster.endpoints[0])
    measured = kvorum_config(endpoints=cluster.endpoints[0], metrics_port=port)
    with contextlib.ExitStack() as stack:
        servers = [
            TinyServer(model, kind, multi(*connectors), environment=nixl_on_loopback())
            for connectors in ([NIXL, kvorum], [measured, NIXL], [kvorum, NIXL])
        ]
        for server in servers:
            stack.callback(server.launch().close)
        first, decode, second = (stack.enter_context(server) for server in servers)
        expected = first.generate(prompt)
        assert expected.cached_tokens == 0
        first.reset_prefix_cache()
        prefilled = second.generate(
            prompt, max_tokens=1, kv_transfer_params={"do_remote_decode": True}
        )
        assert prefilled.cached_tokens == 640
        decoded = decode.generate(prompt, kv_transfer_params=prefilled.kv_transfer_params)
        assert decoded.equals(expected)
        metrics = read_url(f"http://127.0.0.1:{port}/metrics")
        assert re.search(
            r'^kvorum_client_served_tokens_total{kind="prompt"} 700', metrics, re.MULTILINE
        )
        assert not re.search(
            r"^kvorum_client_(lookups|stores)_total\S* [1-9]", metrics, re.MULTILINE
        )
        nixl_bytes = r"^vllm:nixl_bytes_transferred_sum\S* [1-9]"
        assert re.search(nixl_bytes, read_url(f"{decode.url}/metrics"), re.MULTILINE)


@pytest.mark.parametrize("stored_format", ["blocks", "rows"])
def test_options_select_nixl_as_kvorums_own_transport(tmp_path, monkeypatch, stored_format):
    monkeypatch.setenv("KVORUM_NODE_ONE_SIDED_TRANSPORT", "nixl")
    options = {"format": stored_format, "transport": "tcp", "one_sided_transport": "nixl"}
    with (
        LocalCluster(LocalSettings(zones=1)) as cluster,
        start(save_family(tmp_path, "llama"), cluster, options) as engine,
    ):
        prompt = tokens(700, "one-sided")
        cold = engine.generate(prompt)

        def is_read_through_nixl():
            engine.generate(prompt).assert_equals(cold)
            client = get_kv_transfer_group()._worker._context.client.result()
            return client.stats.fetched_bytes_by_transport.get("nixl")

        eventually(is_read_through_nixl, "the transport has connected", deadline_s=60)
