"""Runs vLLM's OpenAI server on the CPU and sends it requests."""

import contextlib
import json
import os
import signal
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import NamedTuple

from kvorum.cli.local.ports import free_ports
from tests.engines.environments import MODEL, engine_environment, python_of
from tests.integration.support.settling import eventually

START_S = 600
REQUEST_S = 600
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Completion(NamedTuple):
    token_ids: list[int]
    cached_tokens: int
    ttft_s: float


def kvorum_config(**options):
    """Return the `--kv-transfer-config` of the guide."""
    return {
        "kv_connector": "KvorumConnector",
        "kv_connector_module_path": "kvorum.client.engines.vllm",
        "kv_role": "kv_both",
        "kv_connector_extra_config": options,
    }


def read_url(url, body=None):
    with _OPENER.open(url, body, REQUEST_S) as response:
        return response.read().decode()


class VllmServer:
    """A model in float32. Entering waits until it serves; `launch` starts it earlier."""

    def __init__(
        self, transfer_config=None, *, model=MODEL, python=None, flags=(), environment=None
    ):
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        self._command = [
            python or python_of("vllm"),
            *("-m", "vllm.entrypoints.openai.api_server", "--model", str(model)),
            *("--host", "127.0.0.1", "--port", str(port), "--dtype", "float32", "--enforce-eager"),
            *("--max-model-len", "8192", "--enable-prompt-tokens-details"),
            *(("--kv-transfer-config", json.dumps(transfer_config)) if transfer_config else ()),
            *flags,
        ]
        self._environment = engine_environment() | {
            "VLLM_CPU_KVCACHE_SPACE": "1",
            "VLLM_SERVER_DEV_MODE": "1",  # for /reset_prefix_cache
            **(environment or {}),
        }
        self._process = None

    def launch(self):
        if self._process is None:
            handle, name = tempfile.mkstemp(prefix="kvorum-vllm-", suffix=".log")
            self._log = Path(name)
            with os.fdopen(handle, "w") as log:
                self._process = subprocess.Popen(
                    self._command, env=self._environment, stdout=log, stderr=log, process_group=0
                )
        return self

    @property
    def log(self):
        return self._log.read_text(errors="replace")

    def __enter__(self):
        self.launch()
        deadline = time.monotonic() + START_S
        while self._process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                read_url(f"{self.url}/health")
                return self
            time.sleep(0.25)
        log = self.log
        self.close()
        raise RuntimeError(f"vLLM did not start:\n{log[-8_000:]}")

    def __exit__(self, kind, error, trace):
        if error is not None:
            error.add_note(f"vLLM's log ends with:\n{self.log[-4_000:]}")
        self.close()

    def close(self):
        if self._process is None:
            return
        self._process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(30)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._process = None
        self._log.unlink()

    def complete(self, token_ids, max_tokens, **fields):
        """Generate greedily and time the first token."""
        body = {
            "prompt": token_ids,
            "max_tokens": max_tokens,
            "temperature": 0,
            "ignore_eos": True,
            "return_token_ids": True,
            "stream": True,
            "stream_options": {"include_usage": True},
        }
        request = urllib.request.Request(  # noqa: S310  # a loopback URL
            f"{self.url}/v1/completions",
            json.dumps(body | fields).encode(),
            {"Content-Type": "application/json"},
        )
        tokens, cached, ttft_s, started = [], 0, None, time.perf_counter()
        with _OPENER.open(request, timeout=REQUEST_S) as response:
            for line in response:
                if not line.startswith(b"data: {"):
                    continue
                ttft_s = ttft_s or time.perf_counter() - started
                event = json.loads(line.removeprefix(b"data: "))
                assert "error" not in event, event
                for choice in event["choices"]:
                    tokens += choice["token_ids"]
                if details := (event.get("usage") or {}).get("prompt_tokens_details"):
                    cached = details["cached_tokens"]
        assert len(tokens) == max_tokens, tokens
        return Completion(tokens, cached, ttft_s)

    def post(self, path, body):
        request = urllib.request.Request(  # noqa: S310  # a loopback URL
            self.url + path, json.dumps(body).encode(), {"Content-Type": "application/json"}
        )
        return json.loads(read_url(request))

    def reset_prefix_cache(self):
        """Empty vLLM's own prefix cache. That succeeds only once pending saves have finished."""
        eventually(
            lambda: json.loads(read_url(f"{self.url}/reset_prefix_cache", b""))["success"],
            "vLLM releases its blocks",
            deadline_s=REQUEST_S,
            poll_s=0.05,
        )
