"""Real SGLang engines whose weights or adapters differ from what their names say.

`python -m tests.engines.sglang.provenance ENDPOINTS [SCENARIO ...]` prints a JSON object of checks
as its last line. Each scenario has its own weights, and so its own namespace.
"""

import copy
import json
import os
import shutil
import sys
import tempfile
import time
import types
from functools import partial
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file

from kvorum.core import limits
from tests.engines.sglang import cpu
from tests.engines.sglang.engines import FROM_KVORUM, LATER_PROMPT, PROMPT, backend, generate, start
from tests.engines.vllm.models import SIZES, save_model
from tests.integration.support.settling import eventually

WEIGHTS_FILE = "model.safetensors"
HOOK = {"target_modules": ["model.embed_tokens"], "hook_factory": f"{__spec__.name}:negation"}


def negation(_config):
    return lambda _module, _inputs, output: -output


def save_adapter(directory, seed):
    torch.manual_seed(seed)
    size, rank = SIZES["hidden_size"], 8
    module = "base_model.model.model.layers.0.mlp.down_proj"
    tensors = {
        f"{module}.lora_A.weight": torch.randn(rank, SIZES["intermediate_size"]),
        f"{module}.lora_B.weight": torch.randn(size, rank),
    }
    config = {"peft_type": "LORA", "r": rank, "lora_alpha": 1, "target_modules": ["down_proj"]}
    directory.mkdir(exist_ok=True)
    save_file(tensors, directory / "adapter_model.safetensors")
    (directory / "adapter_config.json").write_text(json.dumps(config))


def lora_arguments(path):
    return {"enable_lora": True, "lora_paths": [f"a={path}"], "lora_backend": "torch_native"}


def install_loader(source):
    """Make the load format `private` supply the weights in `source`, as a daemon or peer may."""
    from sglang.srt.model_loader.loader import DefaultModelLoader  # noqa: PLC0415  # after `cpu`

    class Loader(DefaultModelLoader):
        def __init__(self, config):
            config = copy.copy(config)
            config.load_format = type(config.load_format).AUTO
            super().__init__(config)

        def _prepare_weights(self, _path, *arguments, **options):
            return super()._prepare_weights(str(source), *arguments, **options)

    module = types.ModuleType("sglang.private.private_model_loader")
    module.PrivateModelLoader = Loader
    sys.modules[module.__name__] = module


def try_attach(engine, endpoints, **options):
    """Replace the storage backend, as SGLang's HTTP routes do, and return the result."""
    manager, run = engine.tokenizer_manager, engine.loop.run_until_complete
    eventually(lambda: run(manager.detach_hicache_storage()).success, "detached", deadline_s=120)
    return run(manager.attach_hicache_storage("dynamic", backend(endpoints, **options)))


def attach(engine, endpoints, **options):
    result = try_attach(engine, endpoints, **options)
    assert result.success, result.message


def is_refused(engine, endpoints):
    result = try_attach(engine, endpoints)
    return not result.success and "weights_revision" in result.message


def inputs(launch, endpoints, other):
    """Change each input of the KV in turn. Only another path and name make no difference."""
    model = launch.args[1]
    with launch(endpoints) as engine:
        cold = generate(engine, PROMPT)
    copy = shutil.copytree(model, other.parent / "copy")
    with start(launch.args[0], copy, endpoints, served_model_name="copy") as engine:
        warm = generate(engine, PROMPT)
        yield "equal_files_share_under_any_name", warm.cached and warm.equals(cold)
    changes = {
        "an_override": {"json_model_override_args": json.dumps({"rms_norm_eps": 0.1})},
        "a_forward_hook": {"forward_hooks": [HOOK]},
        "an_option": {"enable_precise_embedding_interpolation": True},
    }
    for name, arguments in changes.items():
        with launch(endpoints, **arguments) as engine:
            yield f"{name}_misses", not generate(engine, PROMPT).cached
    (copy / "quant_config.json").write_text("{}")
    with start(launch.args[0], copy, endpoints) as engine:
        yield "another_file_misses", not generate(engine, PROMPT).cached
    with launch(None) as engine:
        shutil.copy(other / WEIGHTS_FILE, model / "new")
        (model / "new").replace(model / WEIGHTS_FILE)
        yield "files_replaced_before_the_attach_are_refused", is_refused(engine, endpoints)
    with launch(endpoints) as engine:
        yield "new_weights_at_the_same_path_miss", not generate(engine, PROMPT).cached


def invalidation(launch, endpoints, _other):
    sampling = {"temperature": 0, "max_new_tokens": 1}
    with launch(endpoints) as engine:
        generate(engine, PROMPT)
        engine.generate(input_ids=PROMPT, sampling_params=sampling)  # stays in SGLang's caches
        assert engine.loop.run_until_complete(engine.tokenizer_manager.clear_hicache_storage())
        time.sleep(1.5)  # the backend reads the generation once a second
        generate(engine, PROMPT + LATER_PROMPT)
        generate(engine, PROMPT)
        output = generate(engine, PROMPT + LATER_PROMPT)
        yield "invalidated_pages_are_not_continued", output.cached == FROM_KVORUM


def adapters(launch, endpoints, other):
    path = other.parent / "adapter"
    lora = lora_arguments(path)
    save_adapter(path, seed=1)
    with launch(endpoints, **lora) as engine:
        generate(engine, PROMPT)
        old = generate(engine, PROMPT, lora_path="a")
        assert engine.unload_lora_adapter("a").success
        save_adapter(path, seed=2)
        assert engine.load_lora_adapter("a", str(path)).success
        new = generate(engine, PROMPT, lora_path="a")
        yield "reloaded_adapter_misses", not new.cached and not new.equals(old)
    with launch(endpoints, **lora) as engine:
        yield "replaced_adapter_is_right", generate(engine, PROMPT, lora_path="a").equals(new)
        yield "base_pages_are_shared", generate(engine, PROMPT).cached
    with launch(None, **lora) as engine:
        generate(engine, LATER_PROMPT, lora_path="a")
        save_adapter(path, seed=1)  # the engine still holds the other one
        attach(engine, endpoints)
        output = generate(engine, PROMPT, lora_path="a")
        yield "equal_adapters_share", output.cached and output.equals(new)


def loaders(launch, endpoints, other):
    install_loader(other)
    with launch(endpoints, load_format="private") as engine:
        cold = generate(engine, PROMPT)
    with launch(endpoints, load_format="private") as engine:
        attach(engine, endpoints)
        warm = generate(engine, PROMPT)
        yield "equal_supplied_weights_share", warm.cached and warm.equals(cold)
    install_loader(save_model(other, seed=2))
    with launch(endpoints, load_format="private") as engine:
        yield "other_supplied_weights_miss", not generate(engine, PROMPT).cached
    with launch(endpoints) as engine:
        yield "supplied_weights_are_apart_from_files", not generate(engine, PROMPT).cached
    with launch(None, load_format="private") as engine:
        yield "weights_without_a_checksum_are_refused", is_refused(engine, endpoints)
        attach(engine, endpoints, weights_revision="supplied")
        cold, warm = generate(engine, PROMPT), generate(engine, PROMPT)
        yield "named_weights_are_cached", not cold.cached and warm.cached


def ranks(launch, endpoints, other):
    cpu_id = min(os.sched_getaffinity(0))
    os.environ["SGLANG_CPU_OMP_THREADS_BIND"] = f"{cpu_id}|{cpu_id}"
    install_loader(other)
    for version in ("first", "second"):
        with launch(endpoints, load_format="private", tp_size=2) as engine:
            cold, warm = generate(engine, PROMPT), generate(engine, PROMPT)
        is_right = not cold.cached and warm.cached and warm.equals(cold)
        yield f"two_ranks_restore_only_their_{version}_weights", is_right
        # These columns are on the second rank, and change the KV of both.
        weights = {name: one.clone() for name, one in load_file(other / WEIGHTS_FILE).items()}
        weights["model.layers.0.mlp.down_proj.weight"][:, -16:] *= 100
        save_file(weights, other / WEIGHTS_FILE)


def updates(launch, endpoints, other):
    from sglang.srt.managers import io_struct  # noqa: PLC0415  # after `cpu`

    with launch(endpoints) as engine:
        generate(engine, PROMPT)
        request = io_struct.CheckWeightsReqInput(action="reset_tensors")
        assert engine.loop.run_until_complete(engine.tokenizer_manager.check_weights(request))[0]
        yield "randomized_weights_bypass", not generate(engine, PROMPT).cached
    with launch(None) as engine:
        assert engine.update_weights_from_disk(str(other))[0]
        expected = generate(engine, LATER_PROMPT)
        yield "update_before_the_attach_is_refused", is_refused(engine, endpoints)
    with launch(endpoints) as engine:
        engine.generate(input_ids=LATER_PROMPT[:330], sampling_params={"max_new_tokens": 1})
        request = io_struct.UpdateWeightFromDiskReqInput(model_path=str(other), flush_cache=False)
        update = engine.tokenizer_manager.update_weights_from_disk(request, None)
        assert engine.loop.run_until_complete(update)[0]
        attach(engine, endpoints, namespace="updated")
        generate(engine, LATER_PROMPT)  # continues the KV of the old weights
        generate(engine, LATER_PROMPT)
        output = generate(engine, LATER_PROMPT)
        yield "old_prefix_is_not_continued", output.cached and output.equals(expected)


def main(endpoints, *names):
    limits.LOOKUP_BUDGET_S_DEFAULT = limits.LOOKUP_BUDGET_S_CAP = 30.0  # a busy machine is no miss
    scenarios = {
        one.__name__: one for one in (inputs, invalidation, updates, loaders, adapters, ranks)
    }
    checks = {}
    with tempfile.TemporaryDirectory() as root:
        models = {
            name: [save_model(Path(root, name, str(at)), seed=10 * number + at) for at in (10, 11)]
            for number, name in enumerate(names or scenarios)
        }
        engine_class = cpu.engine_class()
        for name, (model, other) in models.items():
            launch = partial(start, engine_class, model)
            for check, result in scenarios[name](launch, endpoints, other):
                checks[check] = bool(result)
                sys.stderr.write(f"check {check}: {checks[check]}\n")
    sys.stdout.write(f"\n{json.dumps(checks)}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
