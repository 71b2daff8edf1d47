"""Real engines with host nodes."""

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import prompts
from tests.engines.vllm.engine import start
from tests.engines.vllm.models import FAMILIES, save_family, save_model, tokens
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(LocalSettings(zones=1, hosts=2, memory_bytes=128 << 20)) as running:
        yield running


def holders(client, prompt):
    return {block.nodes[0] for block in client.lookup(prompt, budget_s=30).blocks}


def test_rows_restore_a_prompt_from_another_host(cluster, tmp_path):
    model, prompt = save_family(tmp_path, "gemma3_text"), tokens(700, "moves")
    with start(model, cluster, {"host": "host-0"}) as engine:
        cold = engine.generate(prompt)
    with start(model, cluster, {"host": "host-1"}) as engine:
        warm = engine.generate(prompt)
        assert engine.format == "rows"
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
        engine.scheduler.load_policy.break_even.is_slower = lambda *_: True
        assert engine.generate(declined).cached_tokens == 0
        assert holders(engine.client, loaded) == holders(engine.client, declined) == {"host-1"}


@pytest.mark.parametrize("family", ["llama", "gemma3_text", "qwen3_next"])
def test_a_new_host_has_a_shared_context_after_its_host_is_lost(cluster, tmp_path, family):
    model, arguments = save_family(tmp_path, family, seed=35), FAMILIES[family].arguments
    chats = [tokens(600, "system") + tokens(20, str(at)) for at in range(11)]
    lost = cluster.add_host()
    with (
        start(model, cluster, {"host": lost, "shared_contexts": True}, **arguments) as engine,
        prompts.PromptStore(cluster.endpoints, timeout_s=20) as store,
    ):
        expected = engine.recompute(chats[-1])
        for chat in chats[:-1]:
            engine.generate_all([chat], max_tokens=1)
        pins = prompts.PinnedPrefixes(store, engine.client)
        (context,) = eventually(pins.read, "a context").values()
        eventually(
            lambda: all(x.pinned and not x.single_copy for x in pins.chains.stat(context.keys)),
            "the members have it",
        )
    cluster.kill(lost)
    with start(model, cluster, {"host": cluster.add_host()}, **arguments) as engine:
        warm = engine.generate(chats[-1])
    assert warm.cached_tokens == 512
    warm.assert_equals(expected)
