"""Real engines with host nodes."""

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from tests.engines.vllm.engine import start
from tests.engines.vllm.models import save_family, save_model, tokens

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(LocalSettings(zones=1, hosts=2, memory_bytes=128 << 20)) as running:
        yield running


def holders(client, prompt):
    return {block.nodes[0] for block in client.lookup(prompt, budget_s=30).blocks}


def test_the_tier_route_restores_a_prompt_from_another_host(cluster, tmp_path):
    model, prompt = save_family(tmp_path, "gemma3_text"), tokens(700, "moves")
    with start(model, cluster, {"host": "host-0"}) as engine:
        cold = engine.generate(prompt)
    with start(model, cluster, {"host": "host-1"}) as engine:
        warm = engine.generate(prompt)
        assert engine.route == "tier"
        assert engine.client.core.operations.meta.home.name == "host-1"
    assert warm.cached_tokens == 640
    warm.assert_equals(cold)


def test_a_remote_hit_is_local_afterwards_even_if_it_was_recomputed(cluster, tmp_path):
    model, loaded, declined = save_model(tmp_path), tokens(700, "loaded"), tokens(700, "declined")
    with start(model, cluster, {"host": "host-0"}) as engine:
        cold = engine.generate(loaded)
        engine.generate(declined)
    with start(model, cluster, {"host": "host-1"}) as engine:
        assert holders(engine.client, loaded) == holders(engine.client, declined) == {"host-0"}
        warm = engine.generate(loaded)
        assert warm.cached_tokens == 640
        warm.assert_equals(cold)
        engine.scheduler.break_even.is_slower = lambda *_: True
        assert engine.generate(declined).cached_tokens == 0
        assert holders(engine.client, loaded) == holders(engine.client, declined) == {"host-1"}
