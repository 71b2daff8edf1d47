"""Goal: each input of a model's KV changes its identity, and its path and other files do not.

Method: a model directory and a package of code, in which one thing is changed at a time.
"""

import hashlib
import importlib
import json
import sys
import time
from types import SimpleNamespace

import pytest

from kvorum.client.engines.lmcache.identity import open_store
from kvorum.client.engines.shared import model_files
from kvorum.client.engines.shared.keyed import model_keyspace
from kvorum.client.engines.shared.model_identity import code_digest, computation, engine_code
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.core.errors import FingerprintError

SHARDS = {"model-1-of-2.safetensors": "a", "model-2-of-2.safetensors": "b"}
FILES = SHARDS | {
    "model.safetensors.index.json": json.dumps({"weight_map": dict(enumerate(SHARDS))}),
    "config.json": "{}",
    "preprocessor_config.json": "{}",
    "processing_model.py": "",
    "audio_codec/config.json": "{}",
    "audio_codec/model.safetensors": "codec",
}
CODE = {
    "__init__.py": "",
    "modeling.py": "from .constants import SCALE\nclass Model:\n    modules = lambda self: [self]",
    "constants.py": "from . import tables\nSCALE = 1",
    "tables.py": "",
    "configuration.py": "class Config:\n    to_dict = dict\n    size = property(lambda _: 1)",
    "unused.py": "",
}


def write(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(content)
    return directory


def identity(directory, config=None, options=None, context_tokens=4096):
    values = computation(
        SimpleNamespace(to_dict=lambda: {"_name_or_path": str(directory)} | (config or {})),
        options or {},
        context_tokens=context_tokens,
        files=model_files.media_files(directory),
    )
    return model_files.digest(model_files.files_digest(model_files.weight_files(directory)), values)


@pytest.mark.parametrize(
    "name",
    [
        "model-2-of-2.safetensors",
        "preprocessor_config.json",
        "video_preprocessor_config.json",
        "processing_model.py",
        "tekken.json",
        "mel_filters.npz",
        "hf_quant_config.json",
        "audio_codec/config.json",
        "audio_codec/model.safetensors",
    ],
)
def test_a_file_that_the_model_may_read_changes_the_identity(tmp_path, name):
    before = identity(write(tmp_path, FILES))
    assert identity(write(tmp_path, {name: "changed"})) != before


@pytest.mark.parametrize(
    "name",
    ["README.md", "generation_config.json", "chat_template.jinja", "checkpoint-9/config.json"],
)
def test_the_path_and_other_files_make_no_difference(tmp_path, name):
    assert identity(write(tmp_path / "a", FILES)) == identity(
        write(tmp_path / "b", FILES | {name: "new"})
    )


def test_overrides_and_options_change_the_identity(tmp_path):
    write(tmp_path, FILES)
    long_rope = {"rope_parameters": {"long_factor": [2.0]}}
    identities = [
        identity(tmp_path),
        identity(tmp_path, {"text_config": {"rms_norm_eps": 0.1}}),
        identity(tmp_path, options={"quantization": "fp8"}),
        identity(tmp_path, long_rope),
        identity(tmp_path, long_rope, context_tokens=8192),
    ]
    assert len(set(identities)) == len(identities)
    assert identity(tmp_path, context_tokens=8192) == identities[0]


def test_the_index_counts_once_it_selects_among_shards(tmp_path):
    """A rollback copies the old checkpoint over the new one, whose files stay."""
    write(tmp_path, FILES)
    index = json.dumps({"weight_map": {"w": "model-1-of-1.safetensors"}})
    upgrade = {"model-1-of-1.safetensors": "new", "model.safetensors.index.json": index}
    upgraded = identity(write(tmp_path, upgrade))
    assert identity(write(tmp_path, FILES)) != upgraded


def test_a_file_that_cannot_be_read_is_a_typed_error(tmp_path):
    with pytest.raises(FingerprintError, match="missing"):
        model_files.files_digest([tmp_path / "missing"])


def test_files_that_were_replaced_after_the_start_are_noticed(tmp_path):
    files = model_files.weight_files(write(tmp_path, FILES))
    newest_ns = max(path.stat().st_ctime_ns for path in (tmp_path, *files))
    assert not model_files.changed_since(str(tmp_path), files, newest_ns)
    assert model_files.changed_since(str(tmp_path), files, files[0].stat().st_ctime_ns - 1)


def test_a_branch_may_have_moved_only_between_several_commits(tmp_path):
    write(tmp_path, {"refs/main": "new", "snapshots/new/config.json": "{}"})
    snapshot = tmp_path / "snapshots/new"
    assert not model_files.branch_may_have_moved(snapshot, 0)
    write(tmp_path, {"snapshots/old/config.json": "{}"})
    assert model_files.branch_may_have_moved(snapshot, 0)
    assert not model_files.branch_may_have_moved(snapshot, time.time_ns() + 10**9)


@pytest.fixture
def load_code(tmp_path, monkeypatch):
    """Import a module of remote code, as a new process would."""
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.syspath_prepend(tmp_path)

    def forget():
        for name in [name for name in sys.modules if name.startswith("transformers_modules")]:
            del sys.modules[name]

    def load(repository, module, changes=None):
        forget()
        write(tmp_path / "transformers_modules" / repository, CODE | (changes or {}))
        importlib.invalidate_caches()
        return importlib.import_module(f"transformers_modules.{repository}.{module}")

    yield load
    forget()


@pytest.mark.parametrize("name", ["modeling.py", "constants.py", "tables.py"])
def test_remote_code_counts_with_what_it_imports(load_code, name):
    def code(repository, changes=None):
        return engine_code(load_code(repository, "modeling", changes).Model(), "vllm")

    assert code("first") == code("copy", {"unused.py": "other = 1"})
    assert code("first") != code("first", {name: f"{CODE[name]}\nchanged = 1"})


def test_a_remote_configuration_counts_only_if_it_computes_fields(load_code):
    def values(source):
        config = load_code("model", "configuration", {"configuration.py": source}).Config()
        return computation(config, {}, context_tokens=1)

    source = CODE["configuration.py"]
    assert values(source) != values(source.replace("1", "22"))
    assert values("class Config:\n    to_dict = dict") == {"config": {}}


def test_an_engines_own_model_has_no_code_and_one_without_a_file_is_unique():
    def model_class(module):
        return type("Model", (), {"__module__": module, "modules": lambda self: [self]})

    assert engine_code(model_class("vllm.models")(), "vllm") == ""
    assert code_digest([model_class("notebook")]) != code_digest([model_class("notebook")])


@pytest.mark.parametrize("namespace", [None, "named"])
def test_identities_have_their_own_keys_and_share_only_a_named_namespace(namespace):
    settings = ConnectorSettings(namespace=namespace)
    old, new = (model_keyspace(settings, "model", "pages", one) for one in ("old", "new"))
    assert old[1] != new[1]
    assert (old[0] == new[0]) == bool(namespace)


def test_lmcache_needs_a_name_for_the_weights():
    with pytest.raises(FingerprintError, match="weights_revision"):
        open_store(ConnectorSettings(namespace="named"), "lmcache", "l2", 256)


def test_a_file_in_the_hubs_cache_is_identified_by_its_content(tmp_path):
    blob = tmp_path / "blobs" / hashlib.sha256(b"weights").hexdigest()
    blob.parent.mkdir()
    blob.write_bytes(b"weights")
    link = tmp_path / "model.safetensors"
    link.symlink_to(blob)
    by_name = f"sha256:{model_files.digest(blob.name)}"  # stored namespaces have this value
    assert model_files.files_digest([link]) == by_name
    link.write_bytes(b"other weights")
    assert model_files.files_digest([link]) != by_name
