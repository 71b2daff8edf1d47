"""The capture mode of transfer threads, with a stand-in for the CUDA runtime."""

import sys
from types import SimpleNamespace

import pytest

from kvorum.client.engines.vllm.engine import releases


@pytest.fixture
def use_runtime(monkeypatch):
    def use(*, is_rocm=False, **functions):
        library = SimpleNamespace(lib=SimpleNamespace(**functions))
        wrapper = SimpleNamespace(CudaRTLibrary=lambda: library)
        name = "vllm.distributed.device_communicators.cuda_wrapper"
        monkeypatch.setitem(sys.modules, name, wrapper)
        monkeypatch.setattr(releases, "platform", lambda: SimpleNamespace(is_rocm=lambda: is_rocm))

    releases._capture_mode_functions.cache_clear()
    yield use
    releases._capture_mode_functions.cache_clear()


@pytest.mark.parametrize("prefix", ["cuda", "hip"])
@pytest.mark.parametrize("error", [0, 1])
def test_the_mode_is_relaxed_and_no_error_stays_behind(use_runtime, prefix, error):
    calls = []

    def exchange(mode):
        calls.append(mode._obj.value)
        return error

    functions = {
        f"{prefix}ThreadExchangeStreamCaptureMode": exchange,
        f"{prefix}GetLastError": lambda: calls.append("cleared"),
    }
    use_runtime(is_rocm=prefix == "hip", **functions)
    releases.relax_stream_capture()
    assert calls == ([2, "cleared"] if error else [2])


def test_a_runtime_without_the_function_is_logged_once(use_runtime, caplog):
    use_runtime()
    releases.relax_stream_capture()
    releases.relax_stream_capture()
    assert len(caplog.messages) == 1
