"""Compiles both directions of the kernel without a GPU, and prints the target of each.

It needs a process of its own, because Triton cannot both interpret and compile.
"""

import re

import numpy as np
import triton
from triton.backends.compiler import GPUTarget

from kvorum.client.engines.shared.floats import FORMATS
from kvorum.client.engines.vllm.transfer import kernel
from kvorum.client.engines.vllm.transfer.layout import PageLayout
from tests.integration.vllm.numpy_kv import as_tensor

CAPABILITIES = (90, 100)
ARGUMENT_TYPES = ("*u8", "*i32", "i32", "i32", "i32", "*i64", "*i32", "*i32")


def main():
    layer = np.zeros((2, 16, 8, 512), np.uint8).transpose(0, 2, 1, 3)
    layout = PageLayout([as_tensor(layer)], 2, {layer.ctypes.data: FORMATS["bfloat16"]})
    ((_, _, constants),) = kernel.plan_launches(layout, 8, lambda array: array)
    options = {"num_warps": constants.pop("num_warps")}
    names = kernel.move_pages.arg_names
    signature = dict.fromkeys(names, "constexpr") | dict(zip(names, ARGUMENT_TYPES, strict=False))
    pointers = [at for at, name in enumerate(ARGUMENT_TYPES) if name.startswith("*")]
    aligned = {(at,): [["tt.divisibility", 16]] for at in pointers}
    for capability in CAPABILITIES:
        for is_save in (False, True):
            source = triton.compiler.ASTSource(
                kernel.move_pages, signature, constants | {"IS_SAVE": is_save}, aligned
            )
            assembly = triton.compile(source, GPUTarget("cuda", capability, 32), options).asm
            assert assembly["cubin"]
            assert set(re.findall(r"st\.global[\w.]*", assembly["ptx"])) == {"st.global.v4.b32"}
            print(re.search(r"\.target (\w+)", assembly["ptx"])[1])  # noqa: T201  # its result


if __name__ == "__main__":
    main()
