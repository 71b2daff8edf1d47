"""Lets SGLang's real engine, scheduler and HiCache run on a CPU without its compiled kernels."""

import importlib.machinery
import multiprocessing
import os
import sys
from unittest import mock

import torch
from transformers.utils import import_utils

ABSENT = (
    "IPython",
    "sgl_kernel",
    "sglang.srt.multimodal.exact_gpu_image_preprocess",
    "soundfile",
    "torchvision",
)
"""Modules that SGLang imports, and that a text model with torch's own attention never calls."""
ARGUMENTS = {
    "device": "cpu",
    "attention_backend": "torch_native",
    "grammar_backend": "none",
    "disable_overlap_schedule": True,
    "hicache_mem_layout": "layer_first",
    "hicache_io_backend": "direct",
}
"""The arguments that an engine needs here."""


class Stubs:
    """An import hook that gives a mock for each module in `ABSENT` and below it."""

    def find_spec(self, name, _path, _target=None):
        if any(f"{name}.".startswith(f"{absent}.") for absent in ABSENT):
            return importlib.machinery.ModuleSpec(name, self, is_package=True)
        return None

    def create_module(self, spec):
        return mock.MagicMock(name=spec.name, __name__=spec.name, __path__=[], __spec__=spec)

    def exec_module(self, module):
        pass


def transfer_kv_direct(src_layers, dst_layers, src_indices, dst_indices, **_):
    for source, target in zip(src_layers, dst_layers, strict=True):
        target[dst_indices] = source[src_indices]


def without_pinning(create):
    return lambda *arguments, **options: create(*arguments, **options | {"pin_memory": False})


def engine_class():
    """Return SGLang's `Engine`; call it before anything imports SGLang."""
    assert "sglang" not in sys.modules
    os.environ.update(SGLANG_USE_CPU_ENGINE="1", SGLANG_HOST_IP="127.0.0.1")
    # transformers caches that torchvision is absent, and so never uses the stub.
    assert not import_utils.is_torchvision_available()
    sys.meta_path.insert(0, Stubs())
    from sglang.srt.entrypoints.engine import Engine  # noqa: PLC0415  # after the hook
    from sglang.srt.mem_cache.pool_host import common, mha  # noqa: PLC0415

    common._cuda_host_register = mock.Mock()
    mha.transfer_kv_direct = transfer_kv_direct
    # The LoRA layers pin memory, which needs a GPU.
    torch.Tensor.pin_memory = lambda tensor: tensor
    torch.tensor, torch.zeros = without_pinning(torch.tensor), without_pinning(torch.zeros)
    # SGLang spawns its processes, which would lose these changes.
    multiprocessing.set_start_method("fork", force=True)
    multiprocessing.set_start_method = mock.Mock()
    return Engine
