"""A router that follows an engine's KV events credits what the engine can reuse on its host."""

import contextlib
import itertools
import secrets
from unittest import mock

import pytest
from vllm.lora.request import LoRARequest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import KeyExtras
from kvorum.client.engines.shared.keyed import KeyedStore, Value, keyed_fingerprint
from kvorum.client.engines.vllm.events import host_index
from tests.engines.vllm.engine import metric, start
from tests.engines.vllm.models import save_adapter, save_family, tokens
from tests.engines.vllm.router import Router, events_config
from tests.integration.support.prompts import delete_tail
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PAGE_TOKENS = 32
"""The smallest that vLLM's attention has on CPUs. A block then has several pages."""
STORED = 640
WHOLE_PAGES = 672
RESTORED = {"llama": STORED, "gemma3_text": WHOLE_PAGES}
NUMBERS = itertools.count(1)


@pytest.fixture(autouse=True)
def short_rounds(monkeypatch):
    monkeypatch.setattr(host_index, "ROUND_S_MIN", 2.0)


@pytest.fixture(scope="module", autouse=True)
def short_packs():
    """Both formats then have the same credit. `drive.check_events` has packs of the real length."""
    with mock.patch("kvorum.client.engines.vllm.formats.row_names._LONG_PACK_TOKENS", 128):
        yield


@pytest.fixture(scope="module")
def hosts():
    with LocalCluster(LocalSettings(zones=1, hosts=2, memory_bytes=32 << 20)) as running:
        yield running


@contextlib.contextmanager
def publishing(model, cluster, options=None, **arguments):
    arguments |= {"kv_events_config": events_config(), "block_size": PAGE_TOKENS}
    with start(model, cluster, options, **arguments) as engine:
        engine.router = Router(engine.core.scheduler)
        yield engine


def wait_for_credit(engine, prompt, expected, **query):
    """vLLM publishes only after a step, so let it run short requests."""

    def has_credit():
        engine.generate_all([[9, 9]], max_tokens=1)
        return engine.router.credit(prompt, **query) == expected

    eventually(has_credit, f"a credit of {expected} tokens", deadline_s=120)


def flush_own_cache(engine, prompt, **query):
    while engine.router.credit(prompt, "GPU", **query):
        engine.generate_all([tokens(700, next(NUMBERS))], max_tokens=1)


class TestOneEngine:
    @pytest.fixture(scope="class", params=["llama", "gemma3_text"])
    def engine(self, request, hosts, tmp_path_factory):
        model = save_family(tmp_path_factory.mktemp("model"), request.param, seed=91)
        arguments = {"enable_lora": True, "max_lora_rank": 8, "max_model_len": 1024}
        arguments |= {"num_gpu_blocks_override": 160, "asynchronous": True}
        with publishing(model, hosts, {"host": "host-0"}, **arguments) as running:
            yield running

    @pytest.fixture
    def prompt(self, request):
        return tokens(700, request.node.name)

    def test_a_prompt_keeps_its_credit_when_the_gpu_evicts_it(self, engine, prompt):
        engine.generate_all([prompt])
        wait_for_credit(engine, prompt, STORED)
        flush_own_cache(engine, prompt)
        assert engine.router.credit(prompt) == STORED
        assert engine.generate_all([prompt])[0].cached_tokens >= STORED

    def test_a_deleted_branch_leaves_the_pages_that_it_shares(self, engine, prompt):
        branch = prompt[:450] + tokens(100, "thinking")
        engine.generate_all([branch])
        wait_for_credit(engine, branch, 512)
        engine.generate_all([prompt])
        wait_for_credit(engine, prompt, STORED)
        keys = engine.scheduler.finder.spans().keys(branch, KeyExtras())
        delete_tail(engine.client, keys, 3)
        wait_for_credit(engine, branch, 448)
        assert engine.router.credit(prompt) == STORED

    def test_a_restarted_router_regains_the_credit(self, engine, prompt):
        engine.generate_all([prompt])
        wait_for_credit(engine, prompt, STORED)
        engine.router.restart()
        wait_for_credit(engine, prompt, STORED)

    def test_a_salted_prompt_has_credit_only_with_its_salt(self, engine, prompt):
        engine.generate_all([prompt], cache_salt="tenant")
        wait_for_credit(engine, prompt, STORED, salt="tenant")
        assert engine.router.credit(prompt) == 0

    def test_deleted_blocks_lose_their_credit(self, engine, prompt):
        engine.generate_all([prompt])
        wait_for_credit(engine, prompt, STORED)
        keys = engine.scheduler.finder.spans().keys(prompt, KeyExtras())
        delete_tail(engine.client, keys, 3)
        wait_for_credit(engine, prompt, 384)

    def test_what_another_client_evicts_from_the_host_loses_its_credit(self, engine, prompt):
        engine.generate_all([prompt])
        wait_for_credit(engine, prompt, STORED)
        settings = engine.scheduler.options
        neighbour = KeyedStore(settings, keyed_fingerprint("other model", "bytes"), 128)

        def is_evicted():
            value = Value(secrets.token_bytes(16), [memoryview(bytes(1 << 20))])
            neighbour.put([value])
            neighbour.get([value._replace(runs=[memoryview(bytearray(1 << 20))])])
            engine.generate_all([[9, 9]], max_tokens=1)
            return engine.router.credit(prompt) == 0

        with contextlib.closing(neighbour.client):
            eventually(is_evicted, "the credit is gone", deadline_s=300)

    def test_the_hosts_credit_outlasts_a_reset(self, engine, prompt):
        engine.generate_all([prompt])
        wait_for_credit(engine, prompt, STORED)
        engine.forget()
        wait_for_credit(engine, prompt, 0, medium="GPU")
        wait_for_credit(engine, prompt, STORED)
        loaded = metric("kvorum_client_cached_tokens_total")
        engine.generate_all([prompt])
        assert metric("kvorum_client_cached_tokens_total") > loaded

    def test_a_swapped_adapter_has_only_the_credit_of_its_own_kv(self, engine, prompt, tmp_path):
        number, old = next(NUMBERS), tokens(700, "only with the old adapter")
        lora = LoRARequest(f"adapter {number}", number, save_adapter(tmp_path, 1))
        engine.generate_all([old, prompt], lora=lora)
        wait_for_credit(engine, old, STORED, adapter=lora.name)
        save_adapter(tmp_path, 2)
        engine.llm.llm_engine.add_lora(LoRARequest(lora.name, number, lora.path, load_inplace=True))
        assert engine.generate_all([prompt], lora=lora)[0].cached_tokens == 0
        wait_for_credit(engine, prompt, STORED, adapter=lora.name)
        assert engine.router.credit(old, "CPU", lora.name) == 0
        assert engine.router.credit(old, "GPU", lora.name) == 0
        self.assert_keeps_gpu_credit(engine, prompt, lora)

    def test_a_new_origin_withdraws_only_the_gpus_pages(self, engine, prompt):
        engine.generate_all([prompt])
        wait_for_credit(engine, prompt, STORED)
        engine.scheduler.provenance.origins.invalidate_all()
        engine.generate_all([[9, 9]])
        assert engine.router.credit(prompt, "GPU") == 0
        assert engine.router.credit(prompt) == STORED
        engine.generate_all([prompt])
        assert engine.router.hashes(prompt[:STORED], "GPU") == engine.router.hashes(prompt[:STORED])
        self.assert_keeps_gpu_credit(engine, prompt)

    def test_a_whole_audit_does_not_cost_a_prompt_its_credit(self, engine, prompt):
        engine.generate_all([prompt[:300]])
        engine.forget()
        with mock.patch.object(engine.scheduler.auditor.policy, "admit_whole", return_value=True):
            assert engine.generate_all([prompt])[0].cached_tokens == 0
        assert engine.router.credit(prompt, "GPU") == 0  # no other request can hit those pages
        engine.generate_all([prompt])
        self.assert_keeps_gpu_credit(engine, prompt)

    @staticmethod
    def assert_keeps_gpu_credit(engine, prompt, lora=None):
        """Keep a prompt in use while other traffic evicts all older pages."""
        for _ in range(8):
            engine.generate_all([tokens(700, next(NUMBERS))], max_tokens=1)
            assert engine.router.credit(prompt, "GPU", lora and lora.name) == WHOLE_PAGES
            engine.generate_all([prompt], max_tokens=1, lora=lora)

    def test_a_request_that_is_not_saved_gets_no_credit(self, engine, prompt):
        saved = tokens(700, next(NUMBERS))
        with mock.patch.object(engine.scheduler.save_policy, "is_enabled", False):
            engine.generate_all([prompt])
        engine.generate_all([saved])
        wait_for_credit(engine, saved, STORED)
        assert engine.router.credit(prompt) == 0

    def test_a_stalled_host_stalls_no_step_and_keeps_its_credit(self, engine, prompt):
        engine.generate_all([prompt])
        wait_for_credit(engine, prompt, STORED)
        host_pages, node = engine.connector._host_pages, engine.cluster.process("host-0")
        node.pause()
        try:

            def is_waiting():
                engine.generate_all([[9, 9]], max_tokens=1)
                return host_pages._survey is not None and host_pages._survey.running()

            eventually(is_waiting, "a survey waits for the node")
            engine.generate_all([[9, 9]], max_tokens=1)
            assert engine.router.credit(prompt) == STORED
        finally:
            node.resume()


@pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
def test_a_remote_hit_is_announced_and_a_restarted_host_is_not(tmp_path, kind):
    model, prompt = save_family(tmp_path, kind), tokens(700, "moves")
    with LocalCluster(LocalSettings(zones=1, hosts=2, memory_bytes=32 << 20)) as cluster:
        with start(model, cluster, {"host": "host-0"}, block_size=PAGE_TOKENS) as engine:
            engine.generate(prompt)
        with publishing(model, cluster, {"host": "host-1"}) as engine:
            assert engine.generate_all([prompt])[0].cached_tokens == RESTORED[kind]
            wait_for_credit(engine, prompt, STORED)
            cluster.kill("host-0")
            cluster.kill("host-1")
            cluster.restart("host-1")
            wait_for_credit(engine, prompt, 0)


@pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
def test_without_host_nodes_only_vllms_own_events_are_published(cluster, tmp_path, kind):
    prompt = tokens(700, "spread")
    with publishing(save_family(tmp_path, kind), cluster) as engine:
        engine.assert_restores(prompt, RESTORED[kind])
        assert engine.router.credit(prompt, "GPU") == WHOLE_PAGES
        assert engine.router.credit(prompt) == 0
        assert not any(event.get("medium") == "CPU" for event in engine.router.events)
