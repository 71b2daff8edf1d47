"""`kvorum up`, and vLLM servers that share one GPU. `tests/gpu` uses them too."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import psutil

from kvorum.tools.engine.process import Child, EngineError, ProcessGroup, metric, read_url
from kvorum.tools.engine.server import Completion, Server, kvorum_config
from kvorum.tools.local.ports import LOOPBACK, free_ports
from tests.engines.environments import engine_environment

KVORUM: Final = (sys.executable, "-m", "kvorum.cli.main")
IN_PLACE: Final = "Kvorum loads hits in place:"
_LOAD_PATH: Final = re.compile(r"Kvorum loads hits (?:in place|through a buffer):.*")
_ANNOUNCEMENT: Final = re.compile(r'^\{\s*"ready"', re.MULTILINE)
_SHORT_PROMPT: Final = (8, 9, 10)
_POLL_S: Final = 0.05
_RESET_S: Final = 15.0
_SAVE_S: Final = 2.0
_SAVE_BYTES_PER_S: Final = 0.5e9
"""A save gets `_SAVE_S`, and the time of its bytes at this rate."""


def environment() -> dict[str, str]:
    """Return the variables of the nodes and engines."""
    return engine_environment() | {
        "HF_HUB_OFFLINE": "1",
        "VLLM_SERVER_DEV_MODE": "1",  # for /reset_prefix_cache
    }


def memory_arguments(kv_cache_bytes: int) -> list[str]:
    """Return the arguments with which an engine leaves the rest of the GPU to others."""
    # vLLM then uses the second only to refuse a start with less free memory.
    return [f"--kv-cache-memory-bytes={kv_cache_bytes}", "--gpu-memory-utilization=0.05"]


class _Logged(ProcessGroup):
    """Writes its log to `kept_log`, which remains even if this process is killed."""

    stop_s = 10.0
    kept_log: Path

    def _spawn(self, log_path: Path) -> Child:
        self.kept_log.write_text("")
        log_path.unlink()
        log_path.symlink_to(self.kept_log.absolute())
        return super()._spawn(log_path)


class Deployment(_Logged):
    """`kvorum up --state-dir` on free ports: one member, and one host node without drives."""

    start_s = 120.0

    def __init__(self, memory_bytes: int, log: Path) -> None:
        self._state = Path(tempfile.mkdtemp(prefix="kvorum-gpu-"))
        flags = (f"--state-dir={self._state}", f"--memory={memory_bytes}", "--port=0", "--json")
        super().__init__("kvorum up", [*KVORUM, "up", *flags], environment())
        self.kept_log = log
        self.endpoint = self.member_name = ""

    def kill_host_node(self) -> None:
        """Kill the host node's processes. `kvorum up` starts it again after a second."""
        (node,) = (one for one in psutil.Process(self.pid).children() if "host" in one.cmdline())
        for process in (node, *node.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()

    def close(self, *, wait: bool = True) -> None:
        """Stop the nodes, and keep only their logs."""
        super().close(wait=wait)
        for log in self._state.glob("*.log"):
            shutil.copyfile(log, self.kept_log.with_suffix(f".{log.name}"))
        shutil.rmtree(self._state, ignore_errors=True)

    def _is_healthy(self) -> bool:
        if found := _ANNOUNCEMENT.search(self.log):
            with contextlib.suppress(json.JSONDecodeError):  # not written completely
                announcement, _ = json.JSONDecoder().raw_decode(found.string, found.start())
                (member,) = announcement["members"]
                self.endpoint, self.member_name = member["address"], member["name"]
        return bool(self.endpoint)


class Engine(_Logged, Server):
    """A server with vLLM's offload. Every method raises `EngineError` if the server fails."""

    start_s = 240.0
    request_s = 60.0
    """The server is killed if a request takes longer, so that the later ones fail at once."""

    def __init__(self, arguments: Sequence[str], transfer_config: object, log: Path) -> None:
        super().__init__(
            [sys.executable], arguments, environment(), kv_transfer_config=transfer_config
        )
        self.kept_log = log

    def complete(self, token_ids: Sequence[int], max_tokens: int, **fields: object) -> Completion:
        """Generate greedily, within `request_s`."""
        timer = threading.Timer(self.request_s, self._kill)
        timer.start()
        try:
            return super().complete(token_ids, max_tokens, **fields)
        finally:
            timer.cancel()

    def save(self, prompt: Sequence[int], kv_bytes: int) -> Completion:
        """Compute a new prompt, and wait for its save. Only a hit shows that it has succeeded."""
        has_ended = self._watch_save(kv_bytes)
        completion = self.complete(prompt, 1)
        self._step()
        self._step_until(has_ended, _SAVE_S + kv_bytes / _SAVE_BYTES_PER_S)
        return completion

    def load(self, prompt: Sequence[int], **fields: object) -> Completion:
        """Send a prompt. The result's `cached_tokens` are only those that the connector loaded."""
        before = self.loaded_tokens()
        completion = self.complete(prompt, 1, **fields)
        self._step()
        return completion._replace(cached_tokens=self.loaded_tokens() - before)

    def empty_gpu_cache(self) -> None:
        """Empty vLLM's own prefix cache, but not the connector's."""

        def reset() -> bool:
            try:
                return json.loads(read_url(f"{self.url}/reset_prefix_cache", b""))["success"]
            except OSError as error:
                raise self._failure(error) from error

        if not self._step_until(reset, _RESET_S):
            raise EngineError(f"vLLM did not release its pages within {_RESET_S:.0f} s")
        self._step()  # Kvorum checks the weights before the first request after a reset

    def loaded_tokens(self) -> int:
        """Return the prompt tokens that the connector has supplied so far."""
        return int(metric(self.get("/metrics"), "vllm:prompt_tokens_by_source_total", "external"))

    def _watch_save(self, _kv_bytes: int) -> Callable[[], bool]:
        """Return a check of whether the next prompt's save has ended."""
        in_flight = "vllm:kv_offload_cpu_cache_write_usage_perc"
        return lambda: not metric(self.get("/metrics"), in_flight)

    def _step(self) -> None:
        """Run a step, without which an idle engine may not notice or report that a copy ended."""
        self.complete(_SHORT_PROMPT, 1)

    def _step_until(self, condition: Callable[[], object], timeout_s: float) -> bool:
        deadline_s = time.monotonic() + timeout_s
        while not condition():
            if time.monotonic() > deadline_s:
                return False
            time.sleep(_POLL_S)
            self._step()
        return True

    def _kill(self) -> None:
        with self.kept_log.open("a") as log:
            log.write(f"\nTimeoutError: killed, because a request took {self.request_s:.0f} s\n")
        if self.pid:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)


class KvorumEngine(Engine):
    """A server with Kvorum's connector.

    Its counters are the connector's, because vLLM also counts a hit whose load has failed.
    """

    registration_s = 60.0

    def __init__(
        self, arguments: Sequence[str], deployment: Deployment, log: Path, **options: object
    ) -> None:
        self._metrics_ports = free_ports(2)  # of the scheduler and of the rank
        options |= {"metrics_host": LOOPBACK, "metrics_port": self._metrics_ports[0]}
        super().__init__(arguments, kvorum_config(endpoints=deployment.endpoint, **options), log)
        self._member = deployment.member_name, deployment.endpoint

    def load_paths(self) -> list[str]:
        """Return the log's lines that say how hits are loaded. The last one is current.

        Those about the member are left out: the engine uses it only while the host node is down.
        """
        lines = _LOAD_PATH.findall(self.log)
        return [line for line in lines if not any(name in line for name in self._member)]

    def wait_for_registration(self) -> None:
        """Wait until the log says how hits are loaded, or `registration_s` has passed."""
        self._step_until(self.load_paths, self.registration_s)

    def loaded_tokens(self) -> int:
        """Return the prompt tokens that were loaded and verified so far."""
        return int(self._total("kvorum_client_cached_tokens_total"))

    def _watch_save(self, kv_bytes: int) -> Callable[[], bool]:
        stored = "kvorum_client_stored_bytes_total"
        expected = self._total(stored) + kv_bytes
        return lambda: self._total(stored) >= expected

    def _total(self, name: str) -> float:
        total = 0.0
        for port in self._metrics_ports:
            with contextlib.suppress(OSError):  # one process for both has only one port
                total += metric(read_url(f"http://{LOOPBACK}:{port}/metrics"), name)
        return total
