"""KV tensors and fixtures for tests that run on a GPU, or with TRITON_INTERPRET=1 without one."""

import os

import numpy as np
import pytest
import torch

from kvorum.client.engines.shared.floats import FORMATS
from kvorum.client.engines.vllm.transfer import gpu, kernel
from kvorum.client.engines.vllm.transfer.layout import PageLayout
from tests.gpu import deferred_cuda

IS_SIMULATED = bool(os.environ.get("TRITON_INTERPRET"))
DEVICE = "cpu" if IS_SIMULATED else "cuda"
PAGES = 16
SPARE_BYTES = 64 << 20
simulated_only = pytest.mark.skipif(not IS_SIMULATED, reason="it needs the stand-in for CUDA")
gpu_only = pytest.mark.skipif(IS_SIMULATED, reason="it needs a GPU")


@pytest.fixture(autouse=True)
def cuda(monkeypatch):
    """The stand-in for CUDA; None on a GPU. Small pages have several rows either way."""
    monkeypatch.setattr(kernel, "_LANES_MAX", 256)
    torch.manual_seed(0)
    return deferred_cuda.Gpu(monkeypatch) if IS_SIMULATED else None


@pytest.fixture
def open_pages(cuda):  # noqa: ARG001  # the stand-in outlives the pages
    opened = []

    def open_pages(layers, numbers=FORMATS["bfloat16"], pages=PAGES, spare_bytes=SPARE_BYTES):
        by_address = {layer.data_ptr(): numbers for layer in layers}
        opened.append(gpu.GpuPages(PageLayout(layers, pages, by_address), spare_bytes))
        return opened[-1]

    yield open_pages
    for pages in opened:
        pages.close()


def random_layer(shape, order=None, pages=PAGES, padding=0):
    """Return [page, *shape] of bytes that are finite in every type.

    `order` has the axes as they lie in memory, and each row is followed by `padding` bytes.
    """
    *outer, row = pages, *shape
    order = order or range(1 + len(shape))
    sizes = [(*outer, row + padding)[axis] for axis in order]
    memory = torch.randint(1, 0x3C, sizes, dtype=torch.uint8, device=DEVICE)
    return memory.permute(*np.argsort(order).tolist())[..., :row]


def stored_blocks(layers, table, pages=PAGES):
    """Return the blocks that have the pages of a table, as torch reads them."""
    by_page = [layer.unflatten(0, (pages, -1)) for layer in layers]
    parts = [layer[np.ravel(table).tolist()].reshape(len(table), -1) for layer in by_page]
    return torch.cat(parts, 1).cpu().numpy()
