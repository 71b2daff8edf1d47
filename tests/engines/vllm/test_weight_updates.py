"""An engine whose weights change answers as it would without Kvorum, and so do the others."""

import functools
import shutil
import threading
import zlib

import pytest
import torch
from safetensors.torch import load_file, save_file
from vllm.config import KVTransferConfig
from vllm.model_executor.models.llama import LlamaMLP
from vllm.v1.engine.core import EngineCore

from kvorum.client import Client, prompts
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.model import loaded_weights
from kvorum.client.engines.vllm.provenance import weight_updates
from kvorum.client.engines.vllm.worker.worker import Worker
from kvorum.core.errors import QuotaError
from tests.engines.vllm.engine import intercept, sampling, start
from tests.engines.vllm.families import TinyServer
from tests.engines.vllm.models import save_family, tokens
from tests.engines.vllm.server import kvorum_config, read_url
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

EARLIER, LATER = tokens(300, "earlier"), tokens(300, "later")
HIT = 256
llama_only = pytest.mark.parametrize("kind", ["llama"])


@pytest.fixture(params=["llama", "gemma3_text"])
def kind(request):
    return request.param


@pytest.fixture
def old(request, kind, tmp_path):
    return save_family(tmp_path / "old", kind, seed=zlib.crc32(request.node.name.encode()))


@pytest.fixture
def new(old, tmp_path):
    """A checkpoint that differs in one matrix, which vLLM's CPU kernels hide from the model."""
    directory = shutil.copytree(old, tmp_path / "new")
    tensors = tensors_of(old)
    tensors["model.layers.0.self_attn.v_proj.weight"] *= -1
    save_file(tensors, directory / "model.safetensors")
    return directory


def tensors_of(checkpoint):
    return load_file(checkpoint / "model.safetensors")


def reload(engine, checkpoint):
    engine.llm.collective_rpc("reload_weights", kwargs={"weights_path": str(checkpoint)})


def send_tensors(engine, checkpoint):
    engine.llm.collective_rpc("reload_weights", args=(iter(tensors_of(checkpoint).items()),))


def write_directly(engine, checkpoint):
    """As a trainer in the same process does, without a call through the engine."""
    engine.core.model_executor.driver_worker.reload_weights(iter(tensors_of(checkpoint).items()))


def cached(engine, prompt):
    """Return the cached tokens after a plain reset, and check the output."""
    assert engine.llm.reset_prefix_cache()
    (output,) = engine.generate_all([prompt])
    output.assert_equals(engine.recompute(prompt))
    return output.cached_tokens


def namespace(engine):
    return engine.scheduler.client.namespace


@pytest.mark.parametrize(
    "update", [pytest.param(reload, marks=pytest.mark.smoke), send_tensors, write_directly]
)
def test_only_engines_with_equal_weights_share(cluster, old, new, update):
    with start(old, cluster, asynchronous=True) as engine:
        engine.generate(EARLIER)
        update(engine, new)
        assert [cached(engine, prompt) for prompt in (EARLIER, LATER)] == [0, 0]
        assert namespace(engine) != engine.client.namespace
        update(engine, old)
        assert [cached(engine, prompt) for prompt in (EARLIER, LATER)] == [HIT, 0]
        assert namespace(engine) == engine.client.namespace
    # The flag with a module path shares KV with the one without.
    config = KVTransferConfig(**kvorum_config(endpoints=cluster.endpoints[0]))
    with start(new if update is reload else old, cluster, kv_transfer_config=config) as other:
        if update is not reload:
            update(other, new)
        assert cached(other, LATER) == HIT


def test_resets_and_calls_that_change_nothing_keep_sharing(cluster, old):
    with start(old, cluster) as engine:
        engine.generate(EARLIER)
        engine.llm.apply_model(lambda _: None)
        engine.generate_all([LATER])
        for _ in range(2):
            assert engine.llm.reset_prefix_cache(reset_connector=True)
        assert [cached(engine, prompt) for prompt in (EARLIER, LATER)] == [HIT, HIT]
        assert namespace(engine) == engine.client.namespace


def negate(_module, _inputs, output):
    return -output


def add_hook(model):
    return model.model.embed_tokens.register_forward_hook(negate).remove


def add_global_hook(model):
    def hook(module, inputs, output):
        return negate(module, inputs, output) if module is model.model.embed_tokens else output

    return torch.nn.modules.module.register_module_forward_hook(hook).remove


def patch_class(model):
    kind = type(model.model.layers[0].mlp)
    forward = kind.forward
    kind.forward = functools.wraps(forward)(lambda *inputs: -forward(*inputs))
    return lambda: setattr(kind, "forward", forward)


def swap_module(model):
    layer = model.model.layers[0]
    mlp, layer.mlp = layer.mlp, torch.nn.Identity()
    return lambda: setattr(layer, "mlp", mlp)


def test_a_model_with_changed_code_shares_nothing_until_that_is_undone(cluster, old, caplog):
    with start(old, cluster) as engine:
        engine.generate(EARLIER)
        for change in (add_hook, add_global_hook, patch_class, swap_module):
            later = tokens(300, change.__name__)
            (undo,) = engine.llm.apply_model(change)
            try:
                assert [cached(engine, prompt) for prompt in (EARLIER, later, later)] == [0, 0, 0]
            finally:
                undo()
            engine.generate_all([later])  # vLLM still has the changed KV
            assert [cached(engine, prompt) for prompt in (later, EARLIER)] == [0, HIT]
        assert "a forward hook from tests in model.embed_tokens" in caplog.text


@llama_only
def test_a_patch_before_the_start_shares_nothing(cluster, old, monkeypatch):
    with start(old, cluster) as engine:
        engine.generate(EARLIER)
    forward = LlamaMLP.forward
    monkeypatch.setattr(LlamaMLP, "forward", lambda *inputs: -forward(*inputs))
    with start(old, cluster) as engine:
        assert engine.generate_all([EARLIER])[0].cached_tokens == 0


def test_an_update_during_a_request_bypasses_the_cache_until_a_reset(cluster, old, new, caplog):
    options = {"request_params": True}
    user = {"kv_transfer_params": {"kvorum": {"user": old.parent.name}}}
    with (
        start(old, cluster, options, asynchronous=True, max_num_batched_tokens=128) as engine,
        prompts.PromptStore(cluster.endpoints, timeout_s=20) as store,
    ):
        engine.generate(EARLIER)
        assert engine.llm.reset_prefix_cache()
        engine.submit(LATER, extra_args=user)
        engine.step_until(lambda: engine.core.scheduler.running)
        reload(engine, new)
        engine.settle()
        assert engine.generate_all([EARLIER])[0].cached_tokens == 0
        assert "call reset_prefix_cache()" in caplog.text
        assert [cached(engine, prompt) for prompt in (EARLIER, LATER, LATER)] == [0, 0, HIT]
        reload(engine, old)
        assert cached(engine, LATER) < HIT
        eventually(lambda: prompts.delete_user(store, old.parent.name), "the user's first block")


def test_requests_that_a_reset_preempts_continue_with_the_new_weights(cluster, old, new):
    with start(old, cluster, max_num_seqs=1) as engine:
        engine.submit(EARLIER)
        engine.submit(LATER)
        engine.step_until(lambda: engine.core.scheduler.running)
        reload(engine, new)
        assert engine.llm.reset_prefix_cache(reset_running_requests=True, reset_connector=True)
        engine.settle()
        engine.forget()
        assert cached(engine, LATER) == HIT
        assert cached(engine, EARLIER) == HIT


def test_without_a_prefix_cache_no_reset_is_needed(cluster, old, new):
    with start(old, cluster, enable_prefix_caching=False) as engine:
        engine.generate_all([EARLIER])
        write_directly(engine, new)
        outputs = [engine.generate_all([EARLIER])[0] for _ in range(2)]
        assert [output.cached_tokens for output in outputs] == [0, HIT]


@llama_only
def test_a_reset_waits_for_the_saves_that_hold_pages(cluster, old, new, monkeypatch):
    may_store = threading.Event()
    intercept(monkeypatch, "store", lambda *_, **__: may_store.wait(), Client)
    intercept(monkeypatch, "finish_saves", may_store.set, Worker)
    with start(old, cluster) as engine:
        engine.llm.generate({"prompt_token_ids": EARLIER}, sampling(), use_tqdm=False)
        reload(engine, new)
        assert engine.scheduler.is_saving
        assert cached(engine, EARLIER) == 0
        reload(engine, old)
        assert cached(engine, EARLIER) == HIT


@llama_only
def test_a_fixed_namespace_has_separate_keys_for_other_weights(cluster, old, new):
    with start(old, cluster, {"namespace": "fixed-weights"}) as engine:
        for expected in (0, HIT):
            for checkpoint in (old, new):
                reload(engine, checkpoint)
                assert (cached(engine, EARLIER), namespace(engine)) == (expected, "fixed-weights")


@llama_only
def test_a_training_loop_creates_a_limited_number_of_namespaces(cluster, kind, old, monkeypatch):
    monkeypatch.setattr(weight_updates, "_CHECKPOINTS_MAX", 2)
    with start(old, cluster) as engine:
        namespaces = {namespace(engine)}
        for step in range(4):
            reload(engine, save_family(old.parent / "latest", kind, seed=9_000 + step))
            assert [cached(engine, EARLIER) for _ in range(2)] == [0, HIT]
            namespaces.add(namespace(engine))
        assert len(namespaces) == 3


@llama_only
@pytest.mark.parametrize("is_readable", [True, False])
def test_weights_that_cannot_be_verified_are_private(cluster, old, monkeypatch, is_readable):
    monkeypatch.setattr(loaded_weights, "_shows_matrix", lambda _: False if is_readable else 1 / 0)
    with start(old, cluster) as engine:
        assert [cached(engine, EARLIER) for _ in range(2)] == [0, 0]


@llama_only
def test_a_namespace_that_cannot_be_opened_is_a_bypass(cluster, old, new, monkeypatch, caplog):
    def refuse(*_):
        raise QuotaError("too many namespaces")

    with start(old, cluster) as engine:
        engine.generate(LATER)
        intercept(monkeypatch, "open_client", refuse, ConnectorSettings)
        reload(engine, new)
        assert [cached(engine, EARLIER) for _ in range(2)] == [0, 0]
        assert "too many namespaces" in caplog.text
        reload(engine, old)
        assert [cached(engine, EARLIER) for _ in range(2)] == [0, HIT]


@llama_only
def test_files_that_change_during_the_start_do_not_identify_the_weights(cluster, old, new):
    def overwrite(*_):
        shutil.copy(new / "model.safetensors", old / "next")
        (old / "next").rename(old / "model.safetensors")

    with pytest.MonkeyPatch.context() as patch:
        intercept(patch, "_initialize_kv_caches", overwrite, EngineCore)
        with start(old, cluster) as engine:
            assert [cached(engine, EARLIER) for _ in range(2)] == [0, HIT]
    with start(new, cluster) as engine:
        assert cached(engine, EARLIER) == 0


def test_a_server_with_two_ranks_is_updated_through_its_api(cluster, kind, old, new):
    def update(checkpoint):
        read_url(f"{server.url}/pause", b"")
        call = {"method": "reload_weights", "kwargs": {"weights_path": str(checkpoint)}}
        server.post("/collective_rpc", call)
        read_url(f"{server.url}/resume", b"")
        return server.complete(EARLIER, 6)

    config = kvorum_config(endpoints=cluster.endpoints[0], break_even=False)
    with TinyServer(old, kind, config, flags=["--tensor-parallel-size=2"]) as server:
        outputs = [server.complete(EARLIER, 6), *map(update, (new, old, new))]
        assert [output.cached_tokens for output in outputs] == [0, 0, HIT, HIT]
        answers = [output.token_ids for output in outputs]
        assert answers[0] == answers[2] != answers[1] == answers[3]
        assert server.log.count("variant=none") == 3
