"""The tests that need an NVIDIA GPU. Without one they fail, because a skip looks like a pass."""

import importlib.util

import pytest


def pytest_sessionstart():
    for name in ("torch", "vllm"):
        if importlib.util.find_spec(name) is None:
            pytest.exit(f"tests/gpu needs {name} for CUDA: run `make test-gpu`", returncode=1)
    torch = importlib.import_module("torch")
    if not torch.cuda.is_available():
        pytest.exit(
            f"tests/gpu needs a GPU, and torch {torch.__version__} finds none", returncode=1
        )
