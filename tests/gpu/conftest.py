"""The tests that need an NVIDIA GPU. Without one they fail, because a skip looks like a pass.

With TRITON_INTERPRET=1, those of the transfers run on a stand-in for CUDA instead.
"""

import importlib.util
import os

import pytest

IS_SIMULATED = bool(os.environ.get("TRITON_INTERPRET"))
collect_ignore = ["test_engine.py"] if IS_SIMULATED else []


def pytest_sessionstart():
    if IS_SIMULATED:
        return
    for name in ("torch", "vllm"):
        if importlib.util.find_spec(name) is None:
            pytest.exit(f"tests/gpu needs {name} for CUDA: run `make test-gpu`", returncode=1)
    torch = importlib.import_module("torch")
    if not torch.cuda.is_available():
        pytest.exit(
            f"tests/gpu needs a GPU, and torch {torch.__version__} finds none", returncode=1
        )
