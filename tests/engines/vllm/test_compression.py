"""Real engines with the option `codec: lossless`, whose blocks a host node compresses."""

import asyncio

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin
from tests.engines.vllm.engine import start
from tests.engines.vllm.models import save_family, tokens
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


async def ratio_on_host(cluster):
    async with AsyncAdmin(cluster.endpoints) as admin:
        (host,) = await admin.hosts()
    used = host.counters.get("used_bytes")
    return 1 + host.counters.get("warm_arena_saved_bytes", 0) / used if used else 1


@pytest.mark.parametrize(
    ("family", "stored_format"), [("llama", "blocks"), ("gemma3_text", "rows")]
)
def test_a_compressed_hit_gives_the_same_output(tmp_path, family, stored_format):
    model, prompt = save_family(tmp_path, family), tokens(700, "compressed")
    options = {"codec": "lossless", "host": "host-0"}
    with (
        LocalCluster(LocalSettings(zones=1, hosts=1, memory_bytes=64 << 20)) as cluster,
        start(model, cluster, options, dtype="bfloat16") as engine,
    ):
        assert engine.connector._process_settings(0).element_type == "bfloat16"
        cold = engine.generate(prompt)
        eventually(lambda: asyncio.run(ratio_on_host(cluster)), holds=lambda ratio: ratio > 1.4)
        warm = engine.generate(prompt)
        assert (engine.format, cold.cached_tokens, warm.cached_tokens) == (stored_format, 0, 640)
        assert warm.token_ids == cold.token_ids
