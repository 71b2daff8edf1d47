"""Which releases of vLLM start, and what the fingerprint depends on."""

import dataclasses
import hashlib
import importlib
import json
import shutil
from types import SimpleNamespace

import huggingface_hub.constants
import pytest
import torch
import vllm
from vllm import ModelRegistry
from vllm.config import LoadConfig
from vllm.platforms import current_platform
from vllm.v1.core.block_pool import BlockPool

from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.model import identity, page_formats, weights
from kvorum.core.errors import FingerprintError, InvalidArgumentError
from kvorum.wire.connections.endpoints import boot_id
from tests.engines.vllm.engine import start
from tests.engines.vllm.models import save_model

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("version", ["0.30.0", "0.9.2", "0.30.1rc1.dev5+g1234"])
def test_an_old_release_is_refused_by_name(monkeypatch, version):
    monkeypatch.setattr(vllm, "__version__", version)
    with pytest.raises(InvalidArgumentError, match="too old") as caught:
        releases.check()
    assert f"Kvorum does not support vLLM {version}" in str(caught.value)


@pytest.mark.parametrize("version", ["0.99.0", "1.0.0", "0.1.dev1+g1234", "dev"])
def test_an_untested_release_is_refused_only_if_it_lacks_something(monkeypatch, version):
    monkeypatch.setattr(vllm, "__version__", version)
    releases.check()
    releases.check(releases.ROW_NEEDS)
    monkeypatch.delattr(BlockPool, "touch")
    with pytest.raises(InvalidArgumentError, match=r"it lacks BlockPool\.touch"):
        releases.check()


def write(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(content)
    return str(directory)


def digest(model, *, model_weights="", revision=None, **load):
    config = SimpleNamespace(model=model, model_weights=model_weights, revision=revision)
    return weights.model_digest(config, LoadConfig(**load))


def test_equal_weights_have_one_digest_wherever_they_are(tmp_path, monkeypatch):
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    files = {"model.safetensors": "weights"}
    expected = digest(write(tmp_path / "plain", files))
    write(
        tmp_path / "hub/models--org--name",
        {"refs/main": "abc", "snapshots/abc/model.safetensors": "others"},
    )
    write(tmp_path / "hub/models--org--name/snapshots/def", files)
    write(tmp_path / "download/models--org--name/snapshots/abc", files)
    index = json.dumps({"weight_map": {"w": "tensors/0.safetensors"}})
    nested = {"model.safetensors.index.json": index, "tensors/0.safetensors": "weights"}
    both = write(tmp_path / "both", {"model.safetensors": "others", "model.pt": "weights"})
    serialized = {"tensorizer_uri": write(tmp_path / "serialized", {"model.tensors": "weights"})}

    assert digest("org/name") != expected
    assert digest("org/name", revision="def") == expected
    assert digest("org/name", download_dir=str(tmp_path / "download")) == expected
    assert digest(write(tmp_path / "nested", nested)) == expected
    assert digest(both, load_format="pt") == expected != digest(both)
    assert digest(both, load_format="tensorizer", model_loader_extra_config=serialized) == expected
    assert (
        digest(
            write(tmp_path / "config", {"config.json": "{}"}), model_weights=str(tmp_path / "plain")
        )
        == expected
    )


@pytest.mark.parametrize(
    "source",
    [
        {"model_weights": "s3://bucket/model"},
        {"load_format": "tensorizer", "model_loader_extra_config": {"tensorizer_uri": "s3://b/m"}},
    ],
)
def test_local_files_do_not_identify_weights_that_are_streamed(tmp_path, source):
    with pytest.raises(FingerprintError, match="weights_revision"):
        digest(write(tmp_path, {"model.safetensors": "unused"}), **source)


def test_hub_weights_are_those_of_the_resolved_commit(tmp_path):
    repository = tmp_path / "models--org--name"
    for commit in ("old", "new"):  # as Xet downloads leave them
        blob = repository / "blobs" / hashlib.sha256(commit.encode()).hexdigest()
        write(tmp_path, {f"blobs/00/{commit}": commit})
        write(repository, {"refs/main": commit, f"snapshots/{commit}/config.json": "{}"})
        blob.parent.mkdir(exist_ok=True)
        blob.symlink_to(f"../../blobs/00/{commit}")
        link = repository / f"snapshots/{commit}/model.safetensors"
        link.symlink_to(f"../../blobs/{blob.name}")
    expected = digest(write(tmp_path / "plain", {"model.safetensors": "old"}))
    loaded = huggingface_hub.ResolvedRevision("old", repo_id="org/name")

    assert digest("org/name", revision=loaded, download_dir=str(tmp_path)) == expected
    assert digest("org/name", download_dir=str(tmp_path)) != expected


def test_an_untyped_index_has_the_fp8_variant_unless_it_is_the_usual_one(monkeypatch):
    layers, tensors = {"index": SimpleNamespace()}, {"index": torch.zeros(1, dtype=torch.uint8)}
    assert page_formats._layer_encodings(layers, tensors) == []
    monkeypatch.setattr(type(current_platform), "fp8_dtype", lambda _: torch.float8_e4m3fnuz)
    assert page_formats._layer_encodings(layers, tensors) == ["uint8 torch.float8_e4m3fnuz"]


def test_renamed_scales_are_reported_and_still_count(caplog):
    layers = [SimpleNamespace(kv_cache_dtype="fp8", key_scale=torch.tensor(x)) for x in (1.0, 0.5)]
    assert len({page_formats._encoding(layer) for layer in layers}) == 2
    assert "lacks _k_scale or _v_scale" in caplog.text


PLUGIN = """
from vllm.model_executor.models.llama import LlamaForCausalLM

class Model(LlamaForCausalLM):
    def embed_input_ids(self, input_ids):
        return super().embed_input_ids(input_ids) * {scale}
"""


def test_a_plug_in_model_is_identified_by_its_code(cluster, tmp_path, monkeypatch):
    model = save_model(tmp_path / "model", seed=31)
    fields = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(fields | {"architectures": ["PlugInLlama"]}))
    monkeypatch.setattr(ModelRegistry, "models", dict(ModelRegistry.models))
    monkeypatch.syspath_prepend(tmp_path)
    namespaces = []
    for number, scale in enumerate((1, 2, 1)):
        (tmp_path / f"plug_in_{number}.py").write_text(PLUGIN.format(scale=scale))
        importlib.invalidate_caches()
        ModelRegistry.register_model(
            "PlugInLlama", importlib.import_module(f"plug_in_{number}").Model
        )
        # A copy, because vLLM remembers the class of each path.
        with start(shutil.copytree(model, tmp_path / str(number)), cluster) as engine:
            namespaces.append(engine.client.namespace)
    assert namespaces[0] == namespaces[2] != namespaces[1]


class TestFingerprint:
    @pytest.fixture(scope="class")
    def engine(self, cluster, tmp_path_factory):
        with start(save_model(tmp_path_factory.mktemp("model"), seed=30), cluster) as running:
            yield running

    @pytest.fixture
    def fingerprint(self, engine):
        """Return a function for the fingerprint of the engine's present configuration."""
        config = engine.core.vllm_config

        def compute():
            layers = config.compilation_config.static_forward_context
            tensors = {name: layer.kv_cache for name, layer in layers.items()}
            page = page_formats.page_format(config, engine.core.scheduler.kv_cache_config, tensors)
            formats = {(0, 0): dataclasses.replace(page, parts={0: [1 << 17]})}
            return identity.block_fingerprint(config, 128, formats, None)

        assert compute() == engine.client.fingerprint
        return compute

    def test_ranks_on_other_machines_use_the_schedulers_host_node(self, engine):
        config, settings = (
            engine.core.vllm_config,
            ConnectorSettings.parse({"endpoints": "127.0.0.1:1"}),
        )
        layers = config.compilation_config.static_forward_context
        tensors = {name: layer.kv_cache for name, layer in layers.items()}
        page = page_formats.page_format(config, engine.core.scheduler.kv_cache_config, tensors)
        for host, home in ((page.host, None), ("elsewhere", boot_id())):
            formats = {(0, 0): page, (1, 0): dataclasses.replace(page, host=host)}
            assert (
                identity.session_of(config, engine.client.fingerprint, formats, settings).home
                == home
            )

    def test_it_has_the_fp8_variant_and_scales(self, engine, fingerprint, monkeypatch):
        layer = next(
            iter(engine.core.vllm_config.compilation_config.static_forward_context.values())
        )
        monkeypatch.setattr(layer, "kv_cache_dtype", "fp8")
        seen = {engine.client.fingerprint, fingerprint()}
        monkeypatch.setattr(layer, "_v_scale", torch.tensor(0.5))
        seen.add(fingerprint())
        monkeypatch.setattr(type(current_platform), "fp8_dtype", lambda _: torch.float8_e4m3fnuz)
        seen.add(fingerprint())
        assert len(seen) == 4

    def test_it_has_the_weights_of_a_draft_model_and_not_their_path(
        self, engine, fingerprint, tmp_path, monkeypatch
    ):
        def with_draft(method, path):
            draft = SimpleNamespace(
                method=method,
                model=str(path),
                draft_model_config=SimpleNamespace(
                    model=str(path), model_weights="", revision=None
                ),
                use_eagle=lambda: method == "eagle",
                uses_draft_model=lambda: False,
            )
            monkeypatch.setattr(engine.core.vllm_config, "speculative_config", draft)
            return fingerprint()

        first, other = save_model(tmp_path / "first"), save_model(tmp_path / "other", seed=1)
        copy = shutil.copytree(first, tmp_path / "copy")
        assert with_draft("ngram", "ngram") == engine.client.fingerprint
        assert with_draft("eagle", first) == with_draft("eagle", copy) != with_draft("eagle", other)
