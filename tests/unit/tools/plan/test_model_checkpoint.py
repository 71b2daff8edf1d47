"""Sizes from a checkpoint's own files, in a directory or on the Hub."""

import json
import sys
from types import SimpleNamespace

import pytest

from kvorum.tools.errors import FileError, UsageError
from kvorum.tools.plan.model.checkpoint import Checkpoint, read_checkpoint
from kvorum.tools.plan.model.sizes import describe
from tests.unit.tools.plan.shapes import LLAMA_70B, SMALL, sized

SHARDS = {"model-00001-of-00002.safetensors": 3_000, "model-00002-of-00002.safetensors": 4_000}
FP8 = {"quantization_config": {"quant_method": "fp8"}}


def save(directory, weights, config=SMALL):
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "config.json").write_text(json.dumps(config))
    (directory / "model.safetensors.index.json").write_text('{"metadata": {"total_size": 9000}}')
    (directory / "hf_quant_config.json").write_text('{"quantization": {"kv_cache_scheme": "FP8"}}')
    for name, size in weights.items():
        (directory / name).write_bytes(bytes(size))
    return directory


@pytest.mark.parametrize(
    ("weights", "file_bytes", "index_bytes"),
    [
        (SHARDS, 7_000, 0),
        (
            SHARDS | {"consolidated.safetensors": 7_000, "adapter_model.safetensors": 2_000},
            7_000,
            0,
        ),
        ({"consolidated.safetensors": 7_000}, 7_000, 0),
        ({"model-00001-of-00002.safetensors": 3_000}, 0, 9_000),
        (dict.fromkeys(SHARDS, 135), 0, 9_000),  # pointers of Git LFS
        ({}, 0, 9_000),
    ],
)
def test_complete_weight_files_come_before_the_index(tmp_path, weights, file_bytes, index_bytes):
    directory = save(tmp_path / "Small-1B", weights)
    checkpoint = read_checkpoint(str(directory))
    assert (checkpoint.file_bytes, checkpoint.index_bytes) == (file_bytes, index_bytes)
    assert (checkpoint.name, checkpoint.kv_bits) == ("Small-1B", 8)
    assert read_checkpoint(str(directory / "config.json")) == checkpoint


def test_a_file_with_another_name_stands_alone(tmp_path):
    path = save(tmp_path, SHARDS) / "Other-7B.json"
    path.write_text(json.dumps(SMALL | {"padding": " " * (2 << 20)}))  # some exceed 1 MiB
    checkpoint = read_checkpoint(str(path))
    assert (checkpoint.name, checkpoint.file_bytes, checkpoint.kv_bits) == ("Other-7B", 0, 16)


def test_a_snapshot_has_the_name_of_its_repository(tmp_path):
    directory = save(tmp_path / "models--owner--Small-1B/snapshots/0a1b", {})
    assert read_checkpoint(str(directory)).name == "models--owner--Small-1B"


def test_unusable_files_are_refused(tmp_path):
    with pytest.raises(FileError, match=r"config\.json"):
        read_checkpoint(str(tmp_path))
    with pytest.raises(FileError, match="cannot read"):
        read_checkpoint("x" * 5_000)
    with pytest.raises(UsageError, match="not a JSON object"):
        read_checkpoint(str(save(tmp_path, {}, config=[])))


@pytest.mark.parametrize("is_listed", [True, False])
def test_the_hub_gives_sizes_without_a_download_of_weights(tmp_path, monkeypatch, is_listed):
    directory, downloads = save(tmp_path, SHARDS), []

    def download(_, file):
        downloads.append(file)
        return str(directory / file)

    def model_info(_, **options):
        if not is_listed:
            raise ConnectionError
        sizes = {path.name: path.stat().st_size for path in directory.iterdir()}
        files = [SimpleNamespace(rfilename=name, size=size) for name, size in sizes.items()]
        return SimpleNamespace(siblings=files if options["files_metadata"] else [])

    hub = SimpleNamespace(hf_hub_download=download, model_info=model_info)
    monkeypatch.setitem(sys.modules, "huggingface_hub", hub)
    checkpoint = read_checkpoint("owner/Small-1B")
    assert (checkpoint.name, checkpoint.kv_bits) == ("Small-1B", 8)
    assert (checkpoint.file_bytes, checkpoint.index_bytes) == ((7_000, 0), (0, 9_000))[
        not is_listed
    ]
    assert all(file.endswith(".json") for file in downloads)


def test_the_files_set_the_size_and_check_the_count():
    config = LLAMA_70B | {"zero_expert_num": 8}
    close = describe(Checkpoint(config, file_bytes=145 * 10**9))
    assert close.weight_bytes == 145 * 10**9
    assert "weight files" in close.notes[0]
    assert [doubt.flags for doubt in close.doubts] == [("prefill_rate",)]
    (doubt,) = describe(Checkpoint(LLAMA_70B, index_bytes=200 * 10**9)).doubts
    assert "141.1 GB" in doubt.text
    assert "200.0 GB" in doubt.text


def test_an_index_that_counts_quantized_weights_as_16_bits_is_not_used():
    assert describe(Checkpoint(LLAMA_70B | FP8, index_bytes=143 * 10**9)) == sized(LLAMA_70B | FP8)
    assert describe(Checkpoint(LLAMA_70B | FP8, index_bytes=73 * 10**9)).weight_bytes == 73 * 10**9


def test_32_bit_weights_are_loaded_in_16():
    model = describe(Checkpoint(LLAMA_70B, file_bytes=282 * 10**9))
    assert (model.weight_bytes, model.doubts) == (141 * 10**9, ())


def test_an_unknown_model_has_the_size_of_its_files():
    model = describe(Checkpoint({}, file_bytes=10**9))
    assert model.weight_bytes == 10**9
    assert not any("weight_size" in doubt.flags for doubt in model.doubts)
