"""Copies through a staging buffer, on the views that vLLM builds for GPU backends."""

import itertools
import os

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from vllm.v1.kv_cache_interface import (
    FullAttentionSpec,
    KVCacheTensor,
    MLAAttentionSpec,
    compute_layout_strides,
    create_kv_cache_views,
)
from vllm.v1.kv_cache_layout import KVCacheLayout

from kvorum.client.engines.vllm import shared_windows
from kvorum.client.engines.vllm.pages import PagedKv, StagingBuffer
from kvorum.client.engines.vllm.shared_windows import SharedWindows

pytestmark = pytest.mark.smoke

PAGES, LAYERS = 16, 5
HEADS = {"block_size": 32, "num_kv_heads": 2, "head_size": 16}
LATENT = {"block_size": 32, "num_kv_heads": 1, "dtype": torch.uint8}
MODELS = {
    "bfloat16": [FullAttentionSpec(**HEADS, dtype=torch.bfloat16)],
    "fp8 with scales": [FullAttentionSpec(**HEADS, dtype=torch.uint8, state_content_bytes=36)],
    "latent and index": [MLAAttentionSpec(**LATENT, head_size=size) for size in (80, 20)],
}


def random_layers(specs, layout, kernel_tokens=32):
    layers = []
    for spec in specs:
        size = LAYERS * PAGES * spec.page_size_bytes
        layer_stride, block_stride, *_ = compute_layout_strides(spec, PAGES, LAYERS, layout)
        names = [str(at) for at in range(LAYERS)]
        tensor = KVCacheTensor(
            size=size, layers=names, layer_stride=layer_stride, block_stride=block_stride
        )
        memory = torch.randint(-128, 128, (size,), dtype=torch.int8)
        layers += create_kv_cache_views(memory, spec, PAGES, layout, tensor, kernel_tokens)
    return layers


def by_page(layer):
    return layer.view(torch.uint8).unflatten(0, (PAGES, -1)).clone()


def buffer_of(layers, *, on_device):
    kv = PagedKv(layers, PAGES)
    kv.uses_device_buffer = on_device
    return StagingBuffer(kv, 4, 3)


@pytest.mark.parametrize("on_device", [False, True])
@pytest.mark.parametrize("model", MODELS)
def test_every_layout_is_stored_as_layers_of_pages_and_restored(model, on_device):
    torch.manual_seed(0)
    saved, checked = [7, 2, 11, 5, 1, 15, 3, 9, 8], 0
    for layout, kernel_tokens in itertools.product(KVCacheLayout, (32, 16)):
        try:
            source = random_layers(MODELS[model], layout, kernel_tokens)
        except ValueError:  # vLLM does not split the pages of this layout
            continue
        saver = buffer_of(source, on_device=on_device)
        saver.gather(saved, None)
        stored = b"".join(by_page(layer)[saved[3:6]].numpy().tobytes() for layer in source)
        assert bytes(saver.blocks[1]) == stored
        for skipped, count in ((0, 9), (1, 7), (1, 1), (0, 2), (2, 4)):
            target, pages = (
                random_layers(MODELS[model], layout, kernel_tokens),
                [*range(14, 14 - count, -1)],
            )
            expected = [by_page(layer) for layer in target]
            for layer, other in zip(expected, source, strict=True):
                layer[pages] = by_page(other)[saved[skipped : skipped + count]]
            loader = buffer_of(target, on_device=on_device)
            loader.memory[:] = saver.memory
            loader.scatter(pages, skipped, None)
            assert all(map(torch.equal, map(by_page, target), expected))
        checked += 1
    assert checked >= len(KVCacheLayout)


def test_a_window_takes_one_transfer_and_one_indexed_copy():
    class Copies(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            if "copy" in str(function) or "index" in str(function):
                calls.append(function.overloadpacket.__name__)
            return function(*args, **(kwargs or {}))

    buffer, calls = (
        buffer_of(random_layers(MODELS["bfloat16"], KVCacheLayout.LBNHC), on_device=True),
        [],
    )
    with Copies():
        buffer.gather(range(12), None)
        buffer.scatter(range(12), 0, None)
    assert calls == ["index", "copy_", "copy_", "index_put_"]


@pytest.mark.parametrize(("free_bytes_min", "fetches"), [(0, 1), (1 << 62, 3)])
def test_ranks_fetch_a_window_once_if_there_is_room_to_share_it(
    tmp_path, monkeypatch, free_bytes_min, fetches
):
    monkeypatch.setattr(shared_windows, "_FREE_BYTES_MIN", free_bytes_min)
    data, fetched = os.urandom(100), []
    for _ in range(3):
        memory = memoryview(bytearray(150))

        def fetch(memory=memory):
            memory[:100] = data
            fetched.append(1)
            return 100

        assert SharedWindows(tmp_path / "engine", 3).fill("0-0", memory, fetch) == 100
        assert memory[:100] == data
    assert len(fetched) == fetches
    assert not list((tmp_path / "engine").iterdir())
