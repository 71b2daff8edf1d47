"""Copies through a staging buffer, on the views that vLLM builds for GPU backends."""

import ctypes
import gc
import itertools
import mmap
import tempfile
import threading
import weakref

import numpy as np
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

from kvorum.client.engines.vllm import releases
from kvorum.client.engines.vllm.finite import FiniteCheck
from kvorum.client.engines.vllm.pages import BufferTooSmallError, PagedKv, StagingBuffer
from kvorum.client.engines.vllm.pinning import PinnedAreas
from kvorum.wire.connections.shared_memory import StagingArea
from tests.engines.vllm import deferred_cuda
from tests.integration.support.settling import eventually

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


def buffer_of(layers, *, on_device):
    kv = PagedKv(layers, PAGES)
    kv.uses_device_buffer = on_device
    return StagingBuffer(kv, 4, 3)


def new_stage(size):
    with tempfile.TemporaryFile() as file:
        file.truncate(size)
        return StagingArea(file.fileno(), size)


@pytest.mark.parametrize("on_device", [False, True])
@pytest.mark.parametrize("model", MODELS)
def test_every_layout_is_stored_as_layers_of_pages_and_restored(monkeypatch, model, on_device):
    monkeypatch.setattr(PinnedAreas, "pin", lambda *_: True)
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
        stage, gap = new_stage(3 * len(stored)), bytes(len(stored))
        saver.gather_to_stage(saved[3:6], stage, len(stored), None)
        assert stage.array.tobytes() == gap + stored + gap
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


@pytest.mark.parametrize("is_pinned", [False, True])
def test_a_staging_area_takes_more_blocks_than_the_buffer(monkeypatch, is_pinned):
    monkeypatch.setattr(PinnedAreas, "pin", lambda *_: is_pinned)
    layers = random_layers(MODELS["bfloat16"], KVCacheLayout.LBNHC)
    pages = [*range(15, 0, -1)]
    blocks = buffer_of(layers, on_device=True).defer(pages, None)
    stage = new_stage(5 * blocks.block_bytes)
    blocks.gather_to_stage(range(5), stage, 0)
    stored = (by_page(layer)[pages[at : at + 3]] for at in range(0, 15, 3) for layer in layers)
    assert stage.array.tobytes() == b"".join(part.numpy().tobytes() for part in stored)
    with pytest.raises(BufferTooSmallError):
        blocks.gathered()


class Calls(TorchDispatchMode):
    """Records the name of each call into torch."""

    def __init__(self):
        super().__init__()
        self.names = []

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.names.append(function.overloadpacket.__name__)
        return function(*args, **(kwargs or {}))


def test_a_window_takes_one_transfer_and_one_indexed_copy():
    buffer = buffer_of(random_layers(MODELS["bfloat16"], KVCacheLayout.LBNHC), on_device=True)
    with Calls() as calls:
        buffer.gather(range(12), None)
        buffer.scatter(range(12), 0, None)
    copies = [name for name in calls.names if "copy" in name or "index" in name]
    assert copies == ["index", "copy_", "copy_", "index_put_"]
    assert "lift_fresh" not in calls.names  # `torch.tensor`, which spins on a GPU's stream


def test_no_indexed_copy_slices_the_layers_whose_offsets_exceed_32_bits():
    layers, indices = random_layers(MODELS["bfloat16"], KVCacheLayout.LBNHC), []

    class Indices(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            if "index" in function.overloadpacket.__name__:
                indices.append([index is not None for index in args[1]])
            return function(*args, **(kwargs or {}))

    buffer, check = buffer_of(layers, on_device=True), FiniteCheck(layers, PAGES)
    with Indices():
        buffer.gather(range(12), None)
        buffer.scatter(range(12), 0, None)
        check.launch([1, 2])
    assert indices == [[True, True]] * 3


@pytest.mark.parametrize("model", REAL_MODELS)
def test_the_extensible_cache_takes_one_indexed_copy_per_kind_of_layer(model):
    kinds, saved, loaded = REAL_MODELS[model], [15, 0, 7], [1, 14, 2]
    layers = extensible_layers(kinds)
    expected, buffer = [by_page(layer) for layer in layers], buffer_of(layers, on_device=True)
    with Calls() as calls:
        buffer.gather(saved, None)
        buffer.scatter(loaded, 0, None)
    assert calls.names.count("index") == calls.names.count("index_put_") == len(kinds)
    assert len(calls.names) < 60
    assert bytes(buffer.blocks[0]) == b"".join(layer[saved].numpy().tobytes() for layer in expected)
    for layer, pages in zip(layers, expected, strict=True):
        pages[loaded] = pages[saved]
        assert torch.equal(by_page(layer), pages)


@pytest.mark.parametrize("order", [(0, 1, 3, 4), (4, 3, 2, 1), (0, 2, 4, 1, 3), (2,)])
def test_unevenly_spaced_layers_are_stored_in_the_order_given(order):
    spaced = extensible_layers([(MODELS["bfloat16"][0], LAYERS)])
    layers, saved = [spaced[at] for at in order], [15, 0, 7]
    buffer = buffer_of(layers, on_device=True)
    buffer.gather(saved, None)
    stored = b"".join(by_page(layer)[saved].numpy().tobytes() for layer in layers)
    assert bytes(buffer.blocks[0]) == stored


def test_the_memory_of_layers_lives_as_long_as_their_stack():
    arrays = [np.zeros((PAGES, 8)) for _ in range(LAYERS)]
    arrays.sort(key=lambda array: array.ctypes.data)
    references = [weakref.ref(array) for array in arrays]
    kv = PagedKv(map(torch.from_numpy, arrays), PAGES)
    del arrays
    gc.collect()
    assert len(kv.stacks) < LAYERS
    assert all(reference() is not None for reference in references)


def copy_between_forward_passes(monkeypatch, target="buffer", **options):
    """Save and load pages that a busy stream still writes; return the GPU and if they are right."""
    layers = extensible_layers([(MODELS["bfloat16"][0], LAYERS)])
    computed = [torch.rand_like(layer[1:7]) for layer in layers]
    gpu, kv = deferred_cuda.Gpu(monkeypatch, **options), PagedKv(layers, PAGES)
    kv.uses_device_buffer, kv._stream = True, gpu.new_stream()
    saver, loader = StagingBuffer(kv, 2, 3), StagingBuffer(kv, 2, 3)
    stage, window = new_stage(6 * kv.page_bytes), new_stage(6 * kv.page_bytes)
    gpu.runtime.error = 2 if target == "unpinned stage" else 0
    gpu.buffers = saver, loader
    with gpu:
        for layer, values in zip(layers, computed, strict=True):
            layer[1:7].copy_(values)
        if target == "buffer":
            loader.memory[:] = b"".join(saver.gather(range(1, 7), kv.record_event()))
        else:
            saver.gather_to_stage(range(1, 7), stage, 0, kv.record_event())
            window.array[:] = stage.array
        for layer in layers:
            layer[8:14].zero_()  # the last step of the request that had these pages
        loader.scatter(range(8, 14), 0, kv.record_event(), None if target == "buffer" else window)
    gpu.finish_forward_passes()
    return gpu, all(map(torch.equal, (layer[8:14] for layer in layers), computed))


TARGETS = ("buffer", "stage", "unpinned stage")


@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize("hip", [None, "7.0"])
def test_copies_are_ordered_with_forward_passes_and_no_thread_spins(monkeypatch, hip, target):
    monkeypatch.setattr(torch.version, "hip", hip)
    gpu, is_right = copy_between_forward_passes(monkeypatch, target)
    assert is_right
    assert gpu.waits == ["sleep"] * 4
    assert len(gpu.runtime.pinned) == (2 if target == "stage" else 0)
    assert ["_host" in vars(buffer) for buffer in gpu.buffers] == [target != "stage"] * 2


def test_threads_that_copy_or_pin_let_the_engine_capture_graphs(monkeypatch):
    threads = set()

    def relax():
        threads.add(threading.current_thread().name)

    monkeypatch.setattr(releases, "relax_stream_capture", relax)
    copy_between_forward_passes(monkeypatch, "stage")
    assert threads == {threading.current_thread().name, "kvorum-pin_0"}


@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize("skipped_wait", range(4))
def test_deferred_streams_expose_each_missing_wait(monkeypatch, skipped_wait, target):
    _, is_right = copy_between_forward_passes(monkeypatch, target, skipped_wait=skipped_wait)
    assert not is_right


def test_an_area_is_pinned_once_and_stays_mapped_until_it_is_unpinned(monkeypatch):
    runtime, areas = deferred_cuda.Gpu(monkeypatch).runtime, PinnedAreas(torch.device("cpu"))
    first, second = new_stage(4_096), new_stage(8_192)
    assert areas.pin(first)
    assert areas.pin(first)
    memory = weakref.ref(first.array)
    with areas._lock:  # delays the unpinning
        first.close()
        assert memory() is not None
    eventually(lambda: memory() is None, "the closed area is unmapped without another save")
    assert not runtime.pinned
    assert areas.pin(second)
    assert runtime.pinned == {second.array.ctypes.data: 8_192}
    areas.close()
    assert not runtime.pinned


def test_a_failed_registration_is_not_repeated_and_leaves_no_error_behind(monkeypatch):
    runtime, areas = deferred_cuda.Gpu(monkeypatch).runtime, PinnedAreas(torch.device("cpu"))
    runtime.error, stage = 2, new_stage(4_096)
    assert not areas.pin(stage)
    assert not areas.pin(stage)
    areas.close()
    assert [thread.is_alive() for thread in runtime.failed_threads] == [False]
