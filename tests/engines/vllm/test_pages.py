"""The layout of blocks in the views that vLLM builds for GPU backends. tests/gpu has the kernel."""

import ctypes
import gc
import itertools
import mmap
import tempfile
import weakref
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from vllm.v1.kv_cache_interface import (
    FullAttentionSpec,
    KVCacheTensor,
    MLAAttentionSpec,
    compute_layout_strides,
    create_kv_cache_views,
)
from vllm.v1.kv_cache_layout import KVCacheLayout

from kvorum.client.buffers.deferred import BufferTooSmallError
from kvorum.client.engines.shared.floats import FORMATS
from kvorum.client.engines.vllm.formats.whole_rows import are_complete, layer_cuts
from kvorum.client.engines.vllm.messages.transfers import SKIPPED_PAGE
from kvorum.client.engines.vllm.transfer.buffers import HostBuffer
from kvorum.client.engines.vllm.transfer.cpu import CpuPages
from kvorum.client.engines.vllm.transfer.layout import PageLayout
from kvorum.client.engines.vllm.transfer.self_test import find_fault
from kvorum.client.engines.vllm.worker import parts
from kvorum.core.checksum import crc32c
from kvorum.core.errors import InvalidArgumentError
from kvorum.wire.connections.shared_memory import StagingArea

pytestmark = pytest.mark.smoke

PAGES, LAYERS = 16, 5
HEADS = {"block_size": 32, "num_kv_heads": 2, "head_size": 16}
LATENT = {"block_size": 32, "num_kv_heads": 1, "dtype": torch.uint8}
MODELS = {
    "bfloat16": [FullAttentionSpec(**HEADS, dtype=torch.bfloat16)],
    "fp8 with scales": [FullAttentionSpec(**HEADS, dtype=torch.uint8, state_content_bytes=36)],
    "latent and index": [MLAAttentionSpec(**LATENT, head_size=size) for size in (80, 20)],
}
REAL_MODELS = {
    "Llama 70B at TP 8": [
        (FullAttentionSpec(block_size=16, num_kv_heads=1, head_size=128, dtype=torch.bfloat16), 80)
    ],
    "DeepSeek V3.2": [
        (MLAAttentionSpec(**LATENT | {"block_size": 64}, head_size=size), 61) for size in (132, 656)
    ],
}
"""Each kind of layer, with their number."""
RESERVED_BYTES = 64 << 20
"""Addresses for one layer. The layers of a real model then span more than 32 bits."""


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


def extensible_layers(kinds):
    """Return layers as in vLLM's extensible cache: each has its own storage, in one address range.

    Any access to the rest of a layer's addresses is a segmentation fault, as it is on a GPU.
    """
    specs = [spec for spec, count in kinds for _ in range(count)]
    reservation = mmap.mmap(-1, len(specs) * RESERVED_BYTES, flags=mmap.MAP_PRIVATE, prot=0)
    layers = []
    for at, spec in enumerate(specs):
        size = PAGES * spec.page_size_bytes
        address = np.frombuffer(reservation, np.int8, size, at * RESERVED_BYTES).ctypes.data
        access = mmap.PROT_READ | mmap.PROT_WRITE
        assert not ctypes.CDLL(None).mprotect(ctypes.c_void_p(address), size, access)
        segment = (ctypes.c_int8 * size).from_address(address)
        segment.reservation = reservation
        memory = torch.frombuffer(segment, dtype=torch.int64).random_().view(torch.int8)
        tensor = KVCacheTensor(
            size=size, layers=[str(at)], layer_stride=size, block_stride=spec.page_size_bytes
        )
        layers += create_kv_cache_views(memory, spec, PAGES, KVCacheLayout.LBNHC, tensor)
    return layers


def by_page(layer):
    return layer.view(torch.uint8).unflatten(0, (PAGES, -1)).clone()


def pages_of(layers):
    return CpuPages(PageLayout(layers, PAGES))


def stored_blocks(layers, table):
    return [b"".join(by_page(layer)[row].numpy().tobytes() for layer in layers) for row in table]


def gather(pages, table):
    memory = pages.allocate(table.size * pages.layout.page_bytes)
    checksums = pages.gather(table, memory, None).checksums
    return memory.reshape(len(table), -1), checksums.tolist()


SAVED = np.int32([[7, 2, 11], [5, 1, 15], [3, 9, 8]])


@pytest.mark.parametrize("model", MODELS)
def test_every_layout_is_stored_as_layers_of_pages_and_restored(model):
    torch.manual_seed(0)
    checked = 0
    for layout, kernel_tokens in itertools.product(KVCacheLayout, (32, 16)):
        try:
            source, target = (random_layers(MODELS[model], layout, kernel_tokens) for _ in range(2))
        except ValueError:  # vLLM does not split the pages of this layout
            continue
        blocks, checksums = gather(pages_of(source), SAVED)
        assert list(map(bytes, blocks)) == stored_blocks(source, SAVED)
        assert checksums == [crc32c(block.data) for block in blocks]
        table = np.int32([[SKIPPED_PAGE, 14, 13], [12, 11, 10], [9, SKIPPED_PAGE, SKIPPED_PAGE]])
        expected = [by_page(layer) for layer in target]
        for layer, other in zip(expected, source, strict=True):
            layer[table[table >= 0]] = by_page(other)[SAVED[table >= 0]]
        offsets = np.arange(3) * blocks.shape[1]
        assert pages_of(target).load(blocks.ravel(), offsets, table, None).tolist() == checksums
        assert all(map(torch.equal, map(by_page, target), expected))
        checked += 1
    assert checked >= len(KVCacheLayout)


@pytest.mark.parametrize("is_pinned", [False, True])
def test_a_staging_area_takes_more_blocks_than_the_buffer(monkeypatch, is_pinned):
    monkeypatch.setattr(CpuPages, "can_use", lambda *_: is_pinned)
    layers = random_layers(MODELS["bfloat16"], KVCacheLayout.LBNHC)
    pages, expected = pages_of(layers), stored_blocks(layers, SAVED)
    blocks = HostBuffer(pages, 2 * len(expected[0])).defer(pages, SAVED, None)
    with tempfile.TemporaryFile() as file:
        file.truncate(4 * blocks.block_bytes)
        stage = StagingArea(file.fileno(), 4 * blocks.block_bytes)
    assert blocks.gather_to_stage(range(3), stage, blocks.block_bytes) == list(
        map(crc32c, expected)
    )
    assert stage.array.tobytes() == b"".join([bytes(blocks.block_bytes), *expected])
    with pytest.raises(BufferTooSmallError):
        blocks.gathered()


@pytest.mark.parametrize("model", REAL_MODELS)
def test_the_extensible_cache_passes_the_self_test(model):
    layers = extensible_layers(REAL_MODELS[model])
    numbers = {layers[-1].data_ptr(): FORMATS["bfloat16"]}
    assert find_fault(CpuPages(PageLayout(layers, PAGES, numbers))) == ""


@pytest.mark.parametrize("order", [(0, 1, 3, 4), (4, 3, 2, 1), (0, 2, 4, 1, 3), (2,)])
def test_unevenly_spaced_layers_are_stored_in_the_order_given(order):
    spaced = extensible_layers([(MODELS["bfloat16"][0], LAYERS)])
    layers = [spaced[at] for at in order]
    blocks, _ = gather(pages_of(layers), SAVED)
    assert list(map(bytes, blocks)) == stored_blocks(layers, SAVED)


@pytest.mark.parametrize("layout", [KVCacheLayout.LBNHC, KVCacheLayout.LBHNC])
def test_a_rank_finds_its_only_head_in_a_canonical_whole_row(layout):
    """The pages of such a row have all heads, in the order of the rank's own axes."""
    both = random_layers(MODELS["bfloat16"], layout)[0]
    spec = FullAttentionSpec(**HEADS | {"num_kv_heads": 1}, dtype=torch.bfloat16)
    own = random_layers([spec], layout)[0]
    (cut,) = layer_cuts({"layer": own}, PAGES, 4, shard=(1, 2)).values()
    row = np.frombuffer(bytes(both.untyped_storage().tolist()[: both[:4].nbytes]), np.uint8)
    found = np.ndarray(cut.shape, np.uint8, row, cut.offset, cut.strides)
    assert found.tobytes() == both[:4, 1].view(torch.uint8).numpy().tobytes()


@pytest.mark.parametrize(
    ("layout", "release", "is_complete"),
    [("LBHNC", "0.31.0", True), ("LHBNC", "0.34.0", False), ("LHBNC", "0.35.0", True)],
)
def test_whole_rows_of_an_offload_that_missed_heads_are_not_read(layout, release, is_complete):
    layers = random_layers(MODELS["bfloat16"], KVCacheLayout[layout])
    assert are_complete(layers, PAGES, release) is is_complete


@pytest.mark.parametrize("kernel_blocks", [1, 2])
def test_whole_rows_of_padded_pages_are_read_unless_those_are_split(kernel_blocks):
    padded = torch.zeros(kernel_blocks * PAGES, 2, 17, 64)[:, :, :16]
    assert are_complete([padded], PAGES, None) is (kernel_blocks == 1)


@pytest.mark.parametrize(("is_latent", "slots", "replicas"), [(False, 2, 1), (True, 1, 1)])
def test_a_canonical_layout_needs_the_models_heads_in_every_layer(is_latent, slots, replicas):
    """Either keys and values are on that axis, or a latent model has a layer that ranks divide."""
    config = SimpleNamespace(
        model_config=SimpleNamespace(use_mla=is_latent, get_total_num_kv_heads=lambda: 8),
        parallel_config=SimpleNamespace(tensor_parallel_size=2),
    )
    with pytest.raises(InvalidArgumentError, match="across tensor-parallel sizes"):
        parts._head_shard(config, replicas, [torch.zeros(PAGES, slots, 32, 16)])


def test_the_memory_of_layers_lives_as_long_as_their_layout():
    arrays = [np.zeros((PAGES, 8), np.float32) for _ in range(LAYERS)]
    arrays.sort(key=lambda array: array.ctypes.data)
    references = [weakref.ref(array) for array in arrays]
    opened = PageLayout(map(torch.from_numpy, arrays), PAGES)
    del arrays
    gc.collect()
    assert all(reference() is not None for reference in references)
    del opened
