"""One start of the user's vLLM with Kvorum's connector, and what it reports about itself."""

from __future__ import annotations

import json
import math
import os
import re
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, Self, TypeAlias

from kvorum.client.engines.shared.audit import sampler
from kvorum.client.engines.shared.audit.kv_distance import Distance
from kvorum.tools.doctor.vllm_setup import Setup
from kvorum.tools.engine.process import EngineError, metric, read_url
from kvorum.tools.engine.server import Completion, Server, kvorum_config
from kvorum.tools.local.ports import LOOPBACK, free_ports

CallHosts: TypeAlias = Callable[..., list[str]]
"""`Leader.call`: sends a request to the doctors of the engine's other hosts, if it has any."""

_LOGPROBS: Final = 20
_SHUTDOWN_S: Final = 60
_SAVE_S_MAX: Final = 60.0
_QUIET_S: Final = 0.25
_STARTED: Final = re.compile(r"Kvorum connector started: .*")
_LOG_LINE: Final = re.compile(
    r"(?:Kvorum(?:'s)? (?!connector started|C module|is hashing|unregistered an arena)"
    r"|(?:every )?\w+ bypasses Kvorum|store incomplete).*"
)
_UNUSED_METRICS: Final = re.compile(r"^(?:#|\w+_(?:bucket|created)\b).*\n", re.MULTILINE)
_OVERRIDES: Final[Mapping[str, object]] = {
    "disable_log_stats": False,
    "max_logprobs": _LOGPROBS,
    "shutdown_timeout": _SHUTDOWN_S,  # or the last saves are lost
    # The first would replace the connector. The others would publish the check's requests.
    **dict.fromkeys(("kv_offloading_size", "kv_events_config", "otlp_traces_endpoint")),
    "collect_detailed_traces": None,
}


class Saves(NamedTuple):
    """Totals of an engine's stores. `seconds` is the time in calls of its busiest process."""

    size_bytes: float
    seconds: float
    unsaved_tokens: float


class Ranks(Server):
    """This host's processes of the engine that stores, or of the one that loads."""

    stop_s = _SHUTDOWN_S + 30.0

    def __init__(self, setup: Setup, options: Mapping[str, object], *, is_writer: bool) -> None:
        processes = 1 + setup.ranks
        self._ports = free_ports(processes * setup.count("data"))[:processes]
        own = {**options, "metrics_host": LOOPBACK, "metrics_port": self._ports[0]}
        if is_writer:
            own.pop("audit", None)
        else:
            own["audit"] = sampler.AuditMode.DOCTOR  # other audits would shorten the hits
            if setup.earlier:
                own.setdefault("compatible_release", setup.earlier.description.release)
        super().__init__(
            setup.installation(is_writer=is_writer).python,
            setup.arguments,
            os.environ,
            spans_hosts=setup.hosts > 1,
            kv_transfer_config=kvorum_config(**own) | {"engine_id": own["namespace"]},
            **_OVERRIDES,
        )

    def log_lines(self) -> list[str]:
        """Return the connector's other log lines, the first of each kind."""
        lines = {re.sub(r"\S*\d\S*", "", line): line for line in _LOG_LINE.findall(self.log)[::-1]}
        return list(lines.values())[::-1]

    def metrics(self) -> list[str]:
        """Return the client metrics of each process."""
        texts = []
        for port in self._ports:
            try:
                text = read_url(f"http://{LOOPBACK}:{port}/metrics")
            except OSError:  # the rank is on another host, or has no client
                continue
            texts.append(_UNUSED_METRICS.sub("", text))  # they may pass through the cluster
        return texts


class Engine(Ranks):
    """The server. With data parallelism, all requests go to its first engine.

    Attributes:
        start_line: the connector's log line.
        fields: the values in that line, such as "format".
        max_model_len: the longest prompt and output.
        has_own_cache: whether vLLM's prefix cache is on.
    """

    def __init__(
        self, setup: Setup, options: Mapping[str, object], call_hosts: CallHosts, *, is_writer: bool
    ) -> None:
        super().__init__(setup, options, is_writer=is_writer)
        self._call_hosts = call_hosts
        self.headers["X-data-parallel-rank"] = "0"
        self.start_line = ""
        self.fields: dict[str, str] = {}
        self.max_model_len = 0
        self.has_own_cache = False

    def inspect(self) -> Self:
        """Set the attributes once the server runs; raises `EngineError`."""
        if not (started := _STARTED.search(self.log)):
            raise EngineError(
                "vLLM's log lacks the line `Kvorum connector started`",
                hint="let vLLM log at the level INFO",
            )
        self.start_line = started[0]
        self.fields = dict(re.findall(r"(\w+)=([^\s;]+)", self.start_line))
        self.max_model_len = json.loads(self.get("/v1/models"))["data"][0]["max_model_len"]
        self.has_own_cache = 'enable_prefix_caching="True"' in self.get("/metrics")
        return self

    def probe(self, prompt: Sequence[int]) -> Completion:
        """Compute one token, with the logprobs of the likeliest ones."""
        return self.complete(prompt, 1, logprobs=_LOGPROBS)

    def store(self, prompt: Sequence[int]) -> Completion:
        """Probe a new prompt, and wait until its saves have begun and paused."""
        before, completion = self.saves(), self.probe(prompt)
        last, deadline = before, time.monotonic() + _SAVE_S_MAX
        while time.monotonic() < deadline:
            time.sleep(_QUIET_S)
            if (now := self.saves()) == last != before:
                return completion
            last = now
        if last == before:
            raise EngineError(f"nothing of a prompt was stored in {_SAVE_S_MAX:.0f} s")
        return completion

    def audit(self, prompt: Sequence[int]) -> Distance | None:
        """Have the connector audit a stored prompt; None if it has compared nothing."""
        self.complete(prompt, 1, kv_transfer_params={sampler.REQUEST_KEY: True})
        deadline = time.monotonic() + _SAVE_S_MAX
        while not self.total("audits") and time.monotonic() < deadline:
            time.sleep(_QUIET_S)
        text = "".join(self.metrics())
        audits, distances = "kvorum_client_audits_total", "kvorum_client_audit_distance_max"
        if metric(text, audits) == metric(text, audits, '"incomplete"'):
            return None
        return Distance(metric(text, distances, '"closest"'), metric(text, distances, '"farthest"'))

    def saves(self) -> Saves:
        """Return the totals since the start."""
        texts = self.metrics()
        durations = "kvorum_client_call_duration_seconds_sum"
        return Saves(
            sum(metric(text, "kvorum_client_stored_bytes_total") for text in texts),
            max((metric(text, durations, '"store"') for text in texts), default=0.0),
            sum(metric(text, "kvorum_client_unsaved_tokens_total") for text in texts),
        )

    def total(self, name: str) -> float:
        """Return a client metric, summed over the engine's processes."""
        return math.fsum(metric(text, f"kvorum_client_{name}_total") for text in self.metrics())

    def metrics(self) -> list[str]:
        """Return the client metrics of each process, on all hosts."""
        return [*super().metrics(), *self._call_hosts("metrics")]

    def _is_healthy(self) -> bool:
        self._call_hosts("metrics")  # raises if ranks have ended, for which vLLM would keep waiting
        return super()._is_healthy()
