"""Compiles both directions of the kernel without a GPU, and prints the target of each.

It needs a process of its own, because Triton cannot both interpret and compile.
"""

import re
from types import SimpleNamespace

import numpy as np
import triton
from triton.backends.compiler import GPUTarget
from triton.runtime.jit import MockTensor

from kvorum.client.engines.shared.floats import FORMATS
from kvorum.client.engines.vllm.transfer import kernel
from kvorum.client.engines.vllm.transfer.layout import PageLayout
from tests.integration.vllm.numpy_kv import as_tensor

CAPABILITIES = (90, 100)


def to_device(array):
    return MockTensor(getattr(triton.language, array.dtype.name))


def use_driver(capability):
    """Let Triton specialize and compile as it does for a launch on such a device."""
    driver = SimpleNamespace(
        get_current_device=lambda: capability,
        get_current_stream=lambda _device: 0,
        get_current_target=lambda: GPUTarget("cuda", capability, 32),
    )
    triton.runtime.driver.set_active(driver)


def main():
    layer = np.zeros((2, 16, 8, 512), np.uint8).transpose(0, 2, 1, 3)
    layout = PageLayout([as_tensor(layer)], 2, {layer.ctypes.data: FORMATS["bfloat16"]})
    (launch,) = kernel.plan_launches(layout, 8, to_device)
    buffer, table = to_device(np.uint8([])), to_device(np.int32([]))
    words = layout.page_bytes // kernel.WORD_BYTES
    for capability in CAPABILITIES:
        use_driver(capability)
        for is_save in (False, True):
            arguments = buffer, table, 0, 8, 8, words, *launch.tensors
            compiled = kernel.move_pages.warmup(
                *arguments, grid=(1, 1), IS_SAVE=is_save, **launch.constants
            )
            ptx = compiled.asm["ptx"]
            assert compiled.asm["cubin"]
            assert set(re.findall(r"st\.global[\w.]*", ptx)) == {"st.global.v4.b32"}
            print(re.search(r"\.target (\w+)", ptx)[1])  # noqa: T201  # its result


if __name__ == "__main__":
    main()
