"""The engines of one data-parallel server share KV, with the connector's default options."""

import re

import pytest

from kvorum.tools.engine.process import metric
from kvorum.tools.local.ports import free_ports
from tests.engines.vllm.families import LENGTH, Stored, TinyServer, compute
from tests.engines.vllm.models import FAMILIES, save_family, tokens
from tests.engines.vllm.server import kvorum_config, read_url

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PORTS_PER_ENGINE = 2
"""One for its scheduler, and one for its only rank."""


@pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
def test_one_engine_loads_what_the_other_stored(cluster, tmp_path, kind):
    model, prompt = save_family(tmp_path, kind, seed=60), tokens(LENGTH, "data parallel")
    options = {"endpoints": cluster.endpoints[0]}
    ports = free_ports(2 * PORTS_PER_ENGINE)
    config = kvorum_config(**options, metrics_port=ports[0])

    with TinyServer(model, kind, config, flags=["--data-parallel-size=2"]) as server:
        stored = Stored(server, options)
        with stored.client:
            server.headers["X-data-parallel-rank"] = "0"
            (cold,) = compute(server, stored, [prompt])
        server.headers["X-data-parallel-rank"] = "1"
        warm = server.generate(prompt)
        pages = [read_url(f"http://127.0.0.1:{port}/metrics") for port in ports[::PORTS_PER_ENGINE]]
        formats = re.findall(r"format=(\w+) block_tokens", server.log)

    assert formats == [FAMILIES[kind].format] * 2
    assert warm.equals(cold)
    assert warm.cached_tokens == stored.cacheable
    loaded = [metric(page, "kvorum_client_cached_tokens_total") for page in pages]
    assert loaded == [0, stored.cacheable]
