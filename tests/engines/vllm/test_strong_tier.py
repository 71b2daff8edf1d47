"""Real engines with the option `tier: strong`, in a cluster of three zones with a host node."""

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from tests.engines.vllm.engine import start
from tests.engines.vllm.models import save_family, tokens

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def cluster():
    with LocalCluster(LocalSettings(zones=3, hosts=1, memory_bytes=64 << 20)) as running:
        yield running


@pytest.mark.parametrize(
    ("family", "stored_format"), [("llama", "blocks"), ("gemma3_text", "rows")]
)
def test_hits_and_outputs_survive_a_killed_zone(cluster, tmp_path, family, stored_format):
    model = save_family(tmp_path, family)
    before, during = tokens(700, "before"), tokens(700, "during")
    options = {"endpoints": cluster.endpoints, "tier": "strong", "zone": "a", "host": "host-0"}
    with start(model, cluster, options) as engine:
        meta = engine.client.core.operations.meta
        assert (engine.format, meta.strong, meta.home) == (stored_format, True, None)
        cold = engine.generate(before)
        warm = engine.generate(before)
        assert (cold.cached_tokens, warm.cached_tokens) == (0, 640)
        warm.assert_equals(cold)
        killed = cluster.kill_zone("a")
        assert engine.generate(before) == warm
        assert engine.generate(during).cached_tokens == 0
        saved_during = engine.generate(during)
        assert saved_during.cached_tokens == 640
    for name in killed:
        cluster.restart(name)
    cluster.kill_zone("b")
    with start(model, cluster, options) as engine:
        assert [engine.generate(before), engine.generate(during)] == [warm, saved_during]
