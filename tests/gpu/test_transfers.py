"""The kernel and the streams of `GpuPages`, compared with torch and with the CPU's CRC-32C."""

import mmap
import os
import subprocess
import sys
import threading

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from kvorum.client.engines.shared.floats import FORMATS
from kvorum.client.engines.vllm.messages.transfers import SKIPPED_PAGE
from kvorum.client.engines.vllm.transfer import gpu
from kvorum.client.engines.vllm.transfer.layout import PageLayout
from kvorum.client.engines.vllm.transfer.self_test import find_fault
from kvorum.core.checksum import crc32c
from tests.gpu.devices import (  # noqa: F401  # fixtures
    DEVICE,
    PAGES,
    cuda,
    gpu_only,
    open_pages,
    random_layer,
    simulated_only,
    stored_blocks,
)

# ruff: noqa: F811  # fixtures

MODELS = {
    "tokens outside heads": lambda: [random_layer((2, 16, 64), (0, 2, 1, 3)) for _ in range(2)],
    "heads outside pages": lambda: [random_layer((2, 16, 64), (1, 0, 2, 3))],
    "latent and index": lambda: [random_layer((1, 16, size)) for size in (132, 20)],
    "two kernel blocks": lambda: [random_layer((2, 8, 32), (0, 2, 1, 3), pages=2 * PAGES)],
    "unaligned rows": lambda: [
        random_layer((3, 4, 33), padding=2),
        random_layer((2, 4, 6), padding=4),
    ],
}
SAVED = np.array([[7, 2], [15, 5], [1, 0]], np.int32)


def checksums_of(blocks):
    return [crc32c(block.data) for block in blocks]


@pytest.mark.parametrize("model", MODELS)
def test_blocks_are_layers_of_pages_and_have_the_checksums_of_the_cpu(
    open_pages, monkeypatch, model
):
    layers = MODELS[model]()
    pages, expected = open_pages(layers), stored_blocks(layers, SAVED)
    monkeypatch.setattr(gpu, "_SLICE_BYTES", 2 * expected.shape[1])
    memory = pages.allocate(expected.nbytes)
    gathered = pages.gather(SAVED, memory, pages.record_event())
    np.testing.assert_array_equal(memory, expected.ravel())
    assert gathered.checksums.tolist() == checksums_of(expected)
    assert gathered.non_finite_block is None

    loaded = np.array([[SKIPPED_PAGE, 14], [3, 9], [8, SKIPPED_PAGE]], np.int32)
    order = np.array([2, 0, 1])
    origins = np.arange(PAGES)
    origins[loaded[loaded >= 0]] = SAVED[order][loaded >= 0]
    all_pages = stored_blocks(layers, origins[:, None])
    checksums = pages.load(memory, order * expected.shape[1], loaded, pages.record_event())
    assert checksums.tolist() == checksums_of(expected[order])
    np.testing.assert_array_equal(stored_blocks(layers, np.arange(PAGES)[:, None]), all_pages)


def test_groups_with_other_layers_and_block_sizes_share_the_streams(open_pages):
    attention, state = MODELS["tokens outside heads"](), [random_layer((300,))]
    pages = open_pages(attention)
    state_pages = pages.with_layout(PageLayout(state, PAGES, {}))
    groups = [
        (pages, attention, SAVED),
        (state_pages, state, SAVED[:, :1]),
        (pages, attention, SAVED[:1, 1:]),
    ]
    for own, layers, table in groups:
        expected = stored_blocks(layers, table)
        memory = own.allocate(expected.nbytes)
        gathered = own.gather(table, memory, own.record_event())
        np.testing.assert_array_equal(memory, expected.ravel())
        assert gathered.checksums.tolist() == checksums_of(expected)


@gpu_only
@pytest.mark.parametrize(
    "kinds",
    [[(32, (8, 16, 512))], [(80, (1, 16, 512))], [(61, (1, 64, 132)), (61, (1, 64, 656))]],
    ids=["Llama 8B", "Llama 70B on eight ranks", "DeepSeek V3.2"],
)
def test_real_shapes_pass_the_self_test_and_survive_a_round_trip(open_pages, monkeypatch, kinds):
    monkeypatch.undo()
    layers = [
        random_layer(shape, (0, 2, 1, 3), pages=512) for count, shape in kinds for _ in range(count)
    ]
    pages, table = open_pages(layers, pages=512), np.random.default_rng(0).permutation(512)
    assert find_fault(pages) == ""
    saved, loaded = table.astype(np.int32).reshape(2, -1, 8)
    expected = stored_blocks(layers, saved, 512)
    memory = pages.allocate(expected.nbytes)
    checksums = pages.gather(saved, memory, pages.record_event()).checksums
    offsets = np.arange(len(saved)) * expected.shape[1]
    assert checksums.tolist() == checksums_of(expected)
    assert (pages.load(memory, offsets, loaded, pages.record_event()) == checksums).all()
    np.testing.assert_array_equal(stored_blocks(layers, loaded, 512), expected)


@gpu_only
def test_offsets_beyond_32_bits_reach_their_pages(open_pages):
    count = 160 << 10
    layer = torch.zeros((2, count, 16, 4096), dtype=torch.uint8, device=DEVICE).transpose(0, 1)
    assert find_fault(open_pages([layer], pages=count)) == ""


@pytest.mark.parametrize(
    "name", ["float32", "bfloat16", "float16", "float8_e4m3fn", "float8_e4m3fnuz", "float8_e5m2"]
)
def test_numbers_are_classified_as_by_torch(open_pages, name):
    dtype = getattr(torch, name)
    numbers = FORMATS[name.removeprefix("float8_").removesuffix("fn")]
    # Every sign and exponent, with the least and the greatest fractions.
    top = np.arange(256 if dtype.itemsize == 1 else 1024)
    shift = max(0, 8 * dtype.itemsize - 10)
    bits = np.unique([top << shift, (top + 1 << shift) - 1]).astype(numbers.bits_dtype)
    is_finite = torch.from_numpy(bits.view(np.uint8)).view(dtype).float().isfinite().numpy()
    cases = np.tile(np.resize(bits[is_finite], 2048), (5, 1))
    for lane, page in enumerate(cases[1:]):
        page[1000 + lane] = bits[~is_finite][[0, 1, -2, -1][lane] % (~is_finite).sum()]
    layer = torch.from_numpy(cases.view(np.uint8)).to(DEVICE)
    pages = open_pages([layer], numbers, pages=len(cases))
    memory, after = pages.allocate(2 * cases[0].nbytes), pages.record_event()
    for page in range(1, len(cases)):
        assert pages.gather(np.int32([[0], [page]]), memory, after).non_finite_block == 1


def test_layers_without_a_type_may_have_any_bits(open_pages):
    pages = open_pages([torch.full((PAGES, 64), 0xFF, dtype=torch.uint8, device=DEVICE)], None)
    gathered = pages.gather(SAVED, pages.allocate(64 * SAVED.size), pages.record_event())
    assert gathered.non_finite_block is None


def test_the_self_test_leaves_the_pages_as_they_were(open_pages):
    layers = MODELS["heads outside pages"]()
    before = [layer.clone() for layer in layers]
    assert find_fault(open_pages(layers)) == ""
    assert all(map(torch.equal, layers, before))


def test_the_self_test_finds_wrong_addresses_although_the_checksums_are_right(open_pages):
    pages = open_pages(MODELS["tokens outside heads"]()[:1])
    (layer,) = pages.layout.layers
    dense = layer.shape._replace(run_bytes=layer.shape.page_bytes, sizes=(), strides=())
    pages.layout.layers[0] = layer._replace(shape=dense)
    assert find_fault(pages) == "a load has written other bytes than it got"


def test_the_self_test_reports_a_kernel_that_cannot_run(open_pages, monkeypatch):
    monkeypatch.setattr(gpu.kernel, "plan_launches", lambda *_: 1 / 0)
    assert "ZeroDivisionError" in find_fault(open_pages(MODELS["latent and index"]()))


def transfer_between_forward_passes(cuda, open_pages, monkeypatch):
    """Save and load pages that the engine's stream has yet to write; return if all is right."""
    layer, computed = random_layer((256,)), random_layer((256,))
    pages, table = open_pages([layer]), np.int32([[1], [2]])
    monkeypatch.setattr(gpu, "_SLICE_BYTES", 256)
    memory, expected = pages.allocate(512), computed[1:3].numpy()
    cuda.queue("forward", lambda: layer.copy_(computed))
    saved = pages.gather(table, memory, pages.record_event()).checksums
    cuda.queue("forward", layer[8:10].zero_)  # the last step of the request that had these pages
    loaded = pages.load(memory, np.array([0, 256]), table + 7, pages.record_event())
    cuda.synchronize()
    is_verified = saved.tolist() == loaded.tolist() == checksums_of(expected)
    return is_verified and np.array_equal(layer[8:10].numpy(), expected)


WAITS = ["stream", "sleep", "stream", "stream", "stream", "sleep"]
"""A save follows the engine. A load does too, and forks and joins a second stream."""


@simulated_only
@pytest.mark.parametrize("hip", [None, "7.0"])
def test_transfers_follow_the_engine_and_no_thread_spins(cuda, open_pages, monkeypatch, hip):
    monkeypatch.setattr(torch.version, "hip", hip)
    assert transfer_between_forward_passes(cuda, open_pages, monkeypatch)
    assert cuda.waits == WAITS
    assert cuda.relaxed_threads == {threading.current_thread().name}


@simulated_only
@pytest.mark.parametrize("skipped_wait", range(len(WAITS)))
def test_the_stand_in_exposes_each_missing_wait(cuda, open_pages, monkeypatch, skipped_wait):
    cuda.skipped_wait = skipped_wait
    assert not transfer_between_forward_passes(cuda, open_pages, monkeypatch)


@simulated_only
def test_a_load_that_raises_has_stopped_writing_pages(cuda, open_pages, monkeypatch):
    layer = random_layer((256,))
    pages = open_pages([layer])
    monkeypatch.setattr(gpu, "_SLICE_BYTES", 256)
    memory = pages.allocate(256)
    with pytest.raises(RuntimeError, match="registration"):  # the second block is not pinned
        pages.load(memory, np.array([0, -1 << 40]), np.int32([[1], [2]]), pages.record_event())
    assert cuda.waits[-1] == "sleep"
    assert not layer[1].any()


class TorchCalls(TorchDispatchMode):
    """Counts the operators that are called."""

    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += 1
        return function(*args, **(kwargs or {}))


@simulated_only
def test_a_load_of_4_gib_takes_two_calls_for_each_slice_and_reads_no_byte(cuda, open_pages):
    """Llama 8B's 32k tokens. Any access to the arena or the pages is a segmentation fault."""
    arena, kv = (mmap.mmap(-1, 4 << 30, mmap.MAP_PRIVATE, prot=0) for _ in range(2))
    with pytest.warns(UserWarning, match="not writable"):
        layers = torch.frombuffer(kv, dtype=torch.uint8).view(32, 2048, 16, 8, 512).transpose(2, 3)
    pages, cuda.runs_work = open_pages(list(layers), pages=2048), False
    arguments = np.frombuffer(arena, np.uint8), np.arange(256) << 24, np.zeros((256, 8), np.int32)
    pages.load(*arguments, pages.record_event())
    cuda.calls.clear()
    cuda.waits.clear()
    with TorchCalls() as operators:
        pages.load(*arguments, pages.record_event())
    slices = (4 << 30) // gpu._SLICE_BYTES
    assert cuda.calls == ["copy", *["copy_batch", "kernel"] * slices, "copy"]
    assert operators.count < 20
    assert cuda.waits.count("sleep") == 1


@simulated_only
def test_the_kernel_compiles_for_hopper_and_blackwell():
    environment = {name: value for name, value in os.environ.items() if name != "TRITON_INTERPRET"}
    command = [sys.executable, "-m", "tests.gpu.compile_kernel"]
    output = subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE, text=True)
    assert output.stdout.split() == ["sm_90a", "sm_90a", "sm_100a", "sm_100a"]
