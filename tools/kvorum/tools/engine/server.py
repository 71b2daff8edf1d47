"""vLLM's OpenAI server on a loopback port, and streamed requests to it."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import time
import urllib.error
import urllib.request
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvorum.tools.engine import launcher
from kvorum.tools.engine.process import (
    OPENER,
    REQUEST_S,
    Child,
    EngineError,
    ProcessGroup,
    read_url,
)
from kvorum.tools.local.ports import LOOPBACK, free_ports

CONNECTOR: Final = "KvorumConnector"
_ENVIRONMENT: Final = {
    "DO_NOT_TRACK": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_API_KEY": "",
}
_ONE_HOST: Final = {
    "VLLM_HOST_IP": LOOPBACK,
    "GLOO_SOCKET_IFNAME": "lo",
    "NCCL_SOCKET_IFNAME": "lo",
}
_PLAIN_HTTP: Final[Mapping[str, object]] = {
    "host": LOOPBACK,
    "enable_prompt_tokens_details": True,
    "grpc": False,
    "middleware": [],
    **dict.fromkeys(("api_key", "grpc_port", "root_path", "uds")),
    **dict.fromkeys(("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")),
}


class Completion(NamedTuple):
    """A response.

    Attributes:
        token_ids: the generated tokens.
        cached_tokens: prompt tokens that came from any cache.
        ttft_s: time until the first token.
        gaps_s: time between each later chunk and the one before it.
        top_logprobs: the likeliest first tokens, if the request had `logprobs`.
    """

    token_ids: list[int]
    cached_tokens: int
    ttft_s: float
    gaps_s: list[float]
    top_logprobs: dict[str, float]


class Description(NamedTuple):
    """A vLLM installation, and those parsed arguments that differ from their defaults."""

    release: str
    device: str
    given: dict[str, Any]
    gpus: int | None = None
    """Those of this host; None on other platforms than CUDA and ROCm."""


def kvorum_config(**options: object) -> dict[str, Any]:
    """Return a `--kv-transfer-config` that needs no plug-in.

    vLLM's environment may have a release of Kvorum without one, or `VLLM_PLUGINS` may exclude it.
    """
    return {
        "kv_connector": CONNECTOR,
        "kv_connector_module_path": "kvorum.client.engines.vllm",
        "kv_role": "kv_both",
        "kv_connector_extra_config": options,
    }


class _Launcher(ProcessGroup):
    """Runs `launcher` on a request."""

    def __init__(
        self,
        python: Sequence[str | Path],
        request: Mapping[str, Any],
        environment: Mapping[str, str],
        health_url: str = "",
    ) -> None:
        command = [*python, "-P", launcher.__file__]
        super().__init__("vLLM", command, {**environment, **_ENVIRONMENT}, health_url)
        self.request = request

    def _spawn(self, log_path: Path) -> Child:
        child = super()._spawn(log_path)
        if child.stdin is not None:
            with contextlib.suppress(BrokenPipeError):  # it has exited, and its log says why
                child.stdin.write(json.dumps(self.request).encode() + b"\n")
        return child


def describe(
    python: Sequence[str | Path], arguments: Sequence[str], environment: Mapping[str, str]
) -> Description:
    """Let vLLM parse the arguments of `vllm serve`; raises `EngineError` if it rejects them."""
    process = _Launcher(python, {"arguments": arguments}, {**environment, **_ONE_HOST})
    line = re.compile(rf"^{launcher.DESCRIPTION_PREFIX}(.*)\n", re.MULTILINE)
    try:
        process.launch().wait_until(lambda: line.search(process.log))
    finally:
        process.close(wait=False)
    return Description(**json.loads(line.findall(process.log)[0]))


class Server(_Launcher):
    """`vllm serve`, with plain HTTP on a free loopback port whatever its arguments say.

    Args:
        python: the command that runs the Python of vLLM's environment.
        arguments: those of `vllm serve`.
        environment: its variables. Usage reports are turned off.
        spans_hosts: whether ranks connect as `environment` says, instead of over loopback.
        overrides: values that replace parsed arguments, such as `kv_transfer_config`.
    """

    def __init__(
        self,
        python: Sequence[str | Path],
        arguments: Sequence[str],
        environment: Mapping[str, str],
        *,
        spans_hosts: bool = False,
        **overrides: object,
    ) -> None:
        if not spans_hosts:
            environment = {**environment, **_ONE_HOST}
        (port,) = free_ports(1)
        self.url = f"http://{LOOPBACK}:{port}"
        self.headers = {"Content-Type": "application/json"}
        request = {"arguments": arguments, "overrides": {**_PLAIN_HTTP, "port": port, **overrides}}
        super().__init__(python, request, environment, f"{self.url}/health")

    def get(self, path: str) -> str:
        """Return the response to a GET; raises `EngineError`."""
        try:
            return read_url(self.url + path)
        except (OSError, http.client.HTTPException) as error:
            raise self._failure(error) from error

    def complete(self, token_ids: Sequence[int], max_tokens: int, **fields: object) -> Completion:
        """Generate greedily, and time each chunk. Thread-safe; raises `EngineError`."""
        body = {
            "prompt": list(token_ids),
            "max_tokens": max_tokens,
            "temperature": 0,
            "ignore_eos": True,
            "return_token_ids": True,
            "return_tokens_as_token_ids": True,
            "stream": True,
            "stream_options": {"include_usage": True},
        }
        request = urllib.request.Request(  # noqa: S310  # a loopback URL
            f"{self.url}/v1/completions", json.dumps(body | fields).encode(), self.headers
        )
        events, started_s = [], time.perf_counter()
        try:
            with OPENER.open(request, timeout=REQUEST_S) as response:
                events = [
                    (time.perf_counter() - started_s, json.loads(line.removeprefix(b"data: ")))
                    for line in response
                    if line.startswith(b"data: {")
                ]
        except (OSError, http.client.HTTPException) as error:
            raise self._failure(error) from error
        return _completion(events, max_tokens)

    def _failure(self, error: Exception) -> EngineError:
        if isinstance(error, urllib.error.HTTPError):
            with error:
                reason = error.read(500).decode(errors="replace")
            return EngineError(f"vLLM responded with {error.code}: {reason}")
        return EngineError(f"vLLM did not respond: {error}: {self.errors()}")


def _completion(events: Sequence[tuple[float, Any]], max_tokens: int) -> Completion:
    """Join the chunks of a stream, each with its time since the request."""
    tokens, times_s, logprobs, cached = list[int](), list[float](), list[dict[str, float]](), 0
    for time_s, event in events:
        if "error" in event:
            raise EngineError(f"vLLM failed a request: {event['error']}")
        for choice in event["choices"]:
            tokens += choice["token_ids"]
            times_s.append(time_s)
            logprobs += (choice.get("logprobs") or {}).get("top_logprobs", ())
        if details := (event.get("usage") or {}).get("prompt_tokens_details"):
            cached = details["cached_tokens"]
    if len(tokens) != max_tokens:
        raise EngineError(f"vLLM generated {len(tokens)} tokens, expected {max_tokens}")
    gaps_s = [later - earlier for earlier, later in pairwise(times_s)]
    return Completion(tokens, cached, times_s[0], gaps_s, logprobs[0] if logprobs else {})
