"""KV is saved under the adapter and weights that computed it, or else it is counted and dropped.

`test_sequences` combines such operations at random.
"""

import copy
import itertools
import shutil
from pathlib import Path

import pytest
import torch
from vllm.config import KVTransferConfig
from vllm.lora.request import LoRARequest
from vllm.model_executor import model_loader
from vllm.model_executor.parameter import SharedWeightParameter

from kvorum.client import KeyExtras, prompts
from kvorum.client.engines.shared import model_files
from kvorum.client.engines.vllm.model import loaded_weights
from kvorum.client.engines.vllm.provenance import adapter_files
from kvorum.client.engines.vllm.request_state import Phase
from tests.engines.vllm.engine import metric, sampling, start
from tests.engines.vllm.families import TinyServer
from tests.engines.vllm.models import save_adapter, save_family, tokens
from tests.engines.vllm.server import kvorum_config
from tests.engines.vllm.test_multi_connector import multi

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

both_formats = pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
HIT = 256
IDS = itertools.count(1)


def unverified():
    return metric("kvorum_client_unverified_tokens_total")


def new_request(path):
    number = next(IDS)
    return LoRARequest(f"adapter {number}", number, path)


def swap(engine, lora, path):
    engine.llm.llm_engine.add_lora(LoRARequest(lora.name, lora.adapter_id, path, load_inplace=True))


def submit(engine, prompt, lora, **options):
    request = {"prompt_token_ids": prompt}
    engine.llm.llm_engine.add_request(
        str(next(IDS)), request, sampling(**options), lora_request=lora
    )


def shared(engine, prompt, path):
    """Return the hit of an engine that has only loaded `path`, and check its answer."""
    lora = path and new_request(path)
    output = engine.generate(prompt, lora=lora)
    output.assert_equals(engine.recompute(prompt, lora=lora))
    return output.cached_tokens


class TestAdapters:
    @pytest.fixture(scope="class", params=["llama", "gemma3_text"])
    def engine(self, request, cluster, tmp_path_factory):
        model = save_family(tmp_path_factory.mktemp("model"), request.param, seed=80)
        lora = {"enable_lora": True, "max_lora_rank": 8, "max_num_batched_tokens": 128}
        with start(model, cluster, asynchronous=True, **lora) as running:
            yield running

    @pytest.fixture
    def paths(self, tmp_path):
        return [save_adapter(tmp_path / str(seed), seed) for seed in range(2)]

    @pytest.fixture
    def lora(self, engine, paths):
        loaded = new_request(paths[0])
        engine.llm.llm_engine.add_lora(loaded)
        return loaded

    @pytest.fixture
    def prompt(self, request):
        return tokens(300, request.node.name)

    @pytest.mark.smoke
    def test_a_queued_request_is_saved_under_the_new_adapter(self, engine, paths, lora, prompt):
        submit(engine, prompt, lora)
        swap(engine, lora, paths[1])
        engine.settle()
        assert [shared(engine, prompt, path) for path in paths] == [0, HIT]

    def test_a_load_for_the_earlier_adapter_is_undone(self, engine, paths, lora, prompt):
        engine.generate(prompt, lora=lora)
        engine.forget()
        submit(engine, prompt, lora)
        states = engine.scheduler.states.values()
        engine.step_until(lambda: any(state.phase is Phase.LOADING for state in states))
        swap(engine, lora, paths[1])
        engine.settle()
        assert [shared(engine, prompt, path) for path in paths] == [HIT, HIT]

    def test_a_running_request_stops_saving_and_is_counted(self, engine, paths, lora, prompt):
        before = unverified()
        submit(engine, prompt, lora)
        engine.step_until(lambda: engine.core.scheduler.running)
        swap(engine, lora, paths[1])
        engine.settle()
        assert unverified() - before >= 300 - 128
        assert shared(engine, prompt, paths[0]) < HIT
        assert shared(engine, prompt, paths[1]) == 0

    def test_a_swap_from_the_same_path_needs_no_reset(self, engine, paths, lora, prompt):
        engine.generate(prompt, lora=lora)
        save_adapter(Path(paths[0]), 1)
        swap(engine, lora, paths[0])
        outputs = [engine.generate_all([prompt], lora=lora)[0] for _ in range(2)]
        assert [output.cached_tokens for output in outputs] == [0, HIT]
        assert shared(engine, prompt, paths[1]) == HIT

    def test_files_that_change_just_before_a_step_reads_them(self, engine, paths, prompt):
        executor, original = engine.core.model_executor, shutil.copytree(paths[0], f"{paths[0]}-2")
        execute, before, short = executor.execute_model, unverified(), prompt[:129]

        def overwrite_first(output, **options):
            if output.scheduled_new_reqs:
                save_adapter(Path(paths[0]), 1)
            return execute(output, **options)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(executor, "execute_model", overwrite_first)
            engine.generate(short, lora=new_request(paths[0]), max_tokens=1)
        assert unverified() - before == len(short)
        assert shared(engine, short, original) == 0

    def test_a_loaded_adapter_needs_no_files(self, engine, paths, lora, prompt):
        moved = shutil.move(paths[0], f"{paths[0]}-moved")
        engine.generate(prompt, lora=lora)
        assert shared(engine, prompt, moved) == HIT

    def test_tensors_from_a_trainer_are_identified_by_content(self, engine, paths, lora, prompt):
        def cached_with(path):
            def replace(worker):
                manager = worker.model_runner.lora_manager
                model = type(manager)._load_adapter(
                    manager, LoRARequest("x", lora.adapter_id, path)
                )
                manager.remove_adapter(model.id)
                manager._adapter_manager.add_adapter(model)

            engine.llm.collective_rpc(replace)
            return engine.generate(prompt, lora=lora).cached_tokens

        assert [cached_with(paths[at]) for at in (1, 0, 1)] == [0, 0, HIT]
        assert shared(engine, prompt, paths[0]) == 0

    def test_a_write_to_its_slot_makes_an_adapter_unknown(self, engine, paths, lora, prompt):
        @torch.inference_mode()
        def negate(model):
            model.model.layers[0].self_attn.qkv_proj.lora_b_stacked[2].neg_()

        before = unverified()
        engine.llm.apply_model(negate)
        engine.generate(prompt, lora=lora, max_tokens=1)
        assert unverified() - before == len(prompt)
        assert [shared(engine, prompt, paths[0]) for _ in range(2)] == [0, HIT]

    def test_the_keys_are_those_of_earlier_releases(self, engine, paths, lora, prompt):
        files = [Path(paths[0], f"adapter_{x}") for x in ("model.safetensors", "config.json")]
        engine.generate(prompt, lora=lora)
        extras = KeyExtras(adapter=model_files.files_digest(files))
        assert engine.scheduler.finder.find(prompt, extras).tokens == HIT

    def test_an_engine_that_applies_only_a_part_has_other_keys(self, engine, lora, monkeypatch):
        config = engine.core.vllm_config
        whole = adapter_files.identify(config, lora)
        monkeypatch.setattr(config.lora_config, "target_modules", ["o_proj"])
        assert adapter_files.identify(config, lora).identity != whole.identity


def test_a_user_is_deleted_with_the_blocks_of_both_adapters(cluster, tmp_path):
    model, prompt = save_family(tmp_path / "model", "llama", seed=85), tokens(300, "user")
    paths = [save_adapter(tmp_path / str(seed), seed) for seed in range(2)]
    lora, user = new_request(paths[0]), {"kv_transfer_params": {"kvorum": {"user": "swapped"}}}
    with start(model, cluster, enable_lora=True) as engine:
        submit(engine, prompt, lora, extra_args=user)
        engine.step_until(lambda: engine.core.scheduler.running)
        swap(engine, lora, paths[1])
        assert engine.llm.reset_prefix_cache(reset_running_requests=True)
        engine.settle()
        assert [shared(engine, prompt, path) for path in paths] == [HIT, HIT]
        with prompts.PromptStore(cluster.endpoints, timeout_s=20) as store:
            assert prompts.delete_user(store, "swapped")
        assert [shared(engine, prompt, path) for path in paths] == [0, 0]


@both_formats
def test_a_server_with_two_ranks_swaps_through_its_api(cluster, tmp_path, kind):
    def swap_and_complete(seed):
        path = save_adapter(tmp_path / str(next(IDS)), seed)
        body = {"lora_name": "sql", "lora_path": path, "load_inplace": True}
        server.post("/v1/load_lora_adapter", body, parse=str)
        output = server.complete(tokens(300, "server"), 4, model="sql")
        server.reset_prefix_cache()
        return output

    model = save_family(tmp_path / "model", kind, seed=81)
    config = kvorum_config(endpoints=cluster.endpoints[0], break_even=False)
    flags = ["--tensor-parallel-size=2", "--enable-lora", "--max-lora-rank=8"]
    environment = {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1"}
    with TinyServer(model, kind, config, flags=flags, environment=environment) as server:
        outputs = [*map(swap_and_complete, (0, 1, 0, 1))]
    assert [output.cached_tokens for output in outputs] == [0, 0, HIT, HIT]
    answers = [output.token_ids for output in outputs]
    assert answers[0] == answers[2] != answers[1] == answers[3]


@both_formats
def test_kv_that_depends_on_another_connector_is_not_saved(cluster, tmp_path, kind):
    """The other connector is vLLM's own for benchmarks, which fills pages with a constant."""
    other = {"kv_connector": "DecodeBenchConnector", "kv_role": "kv_both"}
    config = KVTransferConfig(**multi(other, kvorum_config(endpoints=cluster.endpoints[0])))
    prompt, clean = tokens(600, "foreign"), tokens(600, "clean")
    with start(save_family(tmp_path, kind, seed=82), cluster, kv_transfer_config=config) as engine:
        engine.generate(prompt[:300])
        filler = engine.core.scheduler.connector.sub_connectors[0]
        filler.get_num_new_matched_tokens = lambda *_: (0, False)
        before = unverified()
        assert engine.generate_all([prompt], 1)[0].cached_tokens == HIT  # vLLM's own hit
        assert unverified() - before == 600 - HIT
        assert [shared(engine, prompt, None) for _ in range(2)] == [0, 512]
        assert [shared(engine, x, None) for x in (clean[:300], clean, clean)] == [0, HIT, 512]


def test_weights_from_a_daemon_are_identified_in_memory(cluster, tmp_path, monkeypatch):
    held, named = (save_family(tmp_path / str(seed), "llama", seed=seed) for seed in (83, 84))

    class DaemonLoader(model_loader.DefaultModelLoader):
        def load_weights(self, model, model_config):
            self.load_config, model_config = copy.copy(self.load_config), copy.copy(model_config)
            self.load_config.load_format, model_config.model = "auto", str(held)
            super().load_weights(model, model_config)

    def cached(load_format):
        with start(named, cluster, load_format=load_format) as engine:
            return shared(engine, tokens(300, "daemon"), None)

    monkeypatch.setitem(model_loader._LOAD_FORMAT_TO_MODEL_LOADER, "ipc_cache", DaemonLoader)
    assert [cached(name) for name in ("ipc_cache", "auto", "ipc_cache")] == [0, 0, HIT]


def test_the_checksum_covers_shared_and_padded_weights(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr("kvorum.client.buffers.weights._COPY_BYTES_MAX", 1 << 10)
    with start(save_family(tmp_path, "llama"), cluster):  # a parameter needs the process groups
        layer = torch.nn.Module()
        layer.weight = SharedWeightParameter(weight_loader=lambda *_: None)
        layer.weight.add_partition(0, "rotation", 8, 8)
    rotation = layer.weight.partitions[0].data.zero_()
    padded = torch.zeros(3, 64, 72)
    layer.experts = torch.nn.Parameter(padded[..., :64], requires_grad=False)
    copies, seen = [], [loaded_weights._checksum(layer)]
    contiguous = torch.Tensor.contiguous
    monkeypatch.setattr(torch.Tensor, "contiguous", lambda x: copies.append(x) or contiguous(x))
    for element in (rotation[7, 7], padded[2, 63, 63], padded[2, 63, 71]):
        element.add_(1)
        seen.append(loaded_weights._checksum(layer))
    assert seen[0] != seen[1] != seen[2] == seen[3]
    assert max(tensor.nbytes for tensor in copies) <= 1 << 10
