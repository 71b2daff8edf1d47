"""Real engines that span two hosts. Each host has a node, and the reader runs on two others."""

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.tools.engine.process import metric, read_url
from kvorum.tools.local.ports import free_ports
from tests.engines.vllm.families import LENGTH
from tests.engines.vllm.models import FAMILIES, save_family, tokens
from tests.engines.vllm.server import kvorum_config
from tests.engines.vllm.two_hosts import spanning_server
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500)]


@pytest.fixture
def cluster():
    with LocalCluster(LocalSettings(zones=1, hosts=4, memory_bytes=128 << 20)) as running:
        yield running


def totals(ports, name):
    """Return a client metric of the scheduler and of each rank."""
    pages = (read_url(f"http://127.0.0.1:{port}/metrics") for port in ports)
    return [metric(page, f"kvorum_client_{name}_total") for page in pages]


@pytest.mark.parametrize(
    ("kind", "flags"),
    [
        ("gemma3_text", ["--tensor-parallel-size=2"]),
        # On the CPU, later stages work only after the warm-up that eager mode leaves out.
        ("nemotron_h", ["--pipeline-parallel-size=2", "--no-enforce-eager"]),
        ("llama", ["--tensor-parallel-size=2"]),
    ],
)
def test_an_engine_on_other_hosts_restores_a_prompt(cluster, tmp_path, kind, flags):
    model, ports = save_family(tmp_path, kind), free_ports(3)
    stored_format = FAMILIES[kind].format
    config = kvorum_config(endpoints=cluster.endpoints[0], metrics_port=ports[0])
    kept, lost = tokens(LENGTH, "kept"), tokens(LENGTH, "lost")

    with spanning_server(model, kind, config, flags, ["host-0", "host-1"]) as writer:
        cold = [writer.generate(kept), writer.generate(lost)]
        writer.post("/reset_prefix_cache?reset_external=true", {}, str)  # waits for the saves
        scheduler_bytes, *rank_bytes = totals(ports, "stored_bytes")
        assert f"format={stored_format}" in writer.log
    assert scheduler_bytes == 0
    assert rank_bytes[0] == rank_bytes[1] > 0

    with spanning_server(model, kind, config, flags, ["host-2", "host-3"]) as reader:
        reader.generate(tokens(LENGTH, "opens the connections"))
        warm = reader.generate(kept)
        eventually(lambda: totals(ports, "cached_tokens")[0] == 640, "the hit is counted")
        cluster.kill("host-1")
        after_loss = reader.generate(lost)
    assert warm.equals(cold[0])
    assert after_loss.equals(cold[1])
    # All parts of a block are on the node of the engine's first host.
    assert (warm.cached_tokens, after_loss.cached_tokens) == (
        640,
        640 if stored_format == "blocks" else 0,
    )
