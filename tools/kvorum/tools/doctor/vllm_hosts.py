"""Runs the vLLM check on an engine's first host, and only that host's ranks on each other one."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Mapping
from typing import Any

from kvorum.core.errors import KvorumError
from kvorum.tools.doctor import vllm_check
from kvorum.tools.doctor.machine import Finding
from kvorum.tools.doctor.peers import Follower, Leader
from kvorum.tools.doctor.vllm_check import Result
from kvorum.tools.doctor.vllm_engine import Ranks
from kvorum.tools.doctor.vllm_setup import Setup
from kvorum.tools.engine.process import EngineError


def run(setup: Setup, progress: Callable[[str], None]) -> Result:
    """Do this host's part of the check, and return the first host's result."""
    if setup.hosts == 1:
        return vllm_check.run(setup, progress, lambda *_, **__: [])
    progress(f"waiting for the doctors of all {setup.hosts} hosts")
    try:
        return _follow(setup, progress) if setup.node_rank else _lead(setup, progress)
    except (EngineError, KvorumError) as error:
        remedy = error.hint or "see `kvorum status`"
        return Result([*setup.findings(), Finding("hosts", "fail", error.message, remedy)])


def _peer_namespace(setup: Setup) -> str:
    """Derive a name from the arguments by which vLLM's own ranks find each other."""
    given = setup.current.description.given
    engine = f"{given.get('master_addr')} {given.get('master_port')} {setup.hosts}"
    return f"{vllm_check.NAMESPACE_PREFIX}hosts-{hashlib.sha256(engine.encode()).hexdigest()[:16]}"


def _lead(setup: Setup, progress: Callable[[str], None]) -> Result:
    with Leader(setup.connection, _peer_namespace(setup), setup.hosts) as leader:
        leader.join()
        result = vllm_check.run(setup, progress, leader.call)
        result.findings.insert(0, Finding("hosts", "ok", f"all {setup.hosts} joined"))
        leader.finish("report", findings=result.findings, figures=result.figures)
    return result


def _follow(setup: Setup, progress: Callable[[str], None]) -> Result:
    with (
        Follower(setup.connection, _peer_namespace(setup), setup.node_rank, setup.hosts) as peer,
        contextlib.ExitStack() as cleanup,
    ):
        peer.join()
        handler = _Handler(setup, progress, cleanup)
        while True:
            action, arguments = peer.receive()
            if action == "report":
                findings = [Finding(*fields) for fields in arguments["findings"]]
                return Result(findings, arguments["figures"])
            try:
                lines = handler.handle(action, arguments)
            except (EngineError, KvorumError) as error:
                peer.respond([], setup.redact(error.message), error.hint)
            else:
                peer.respond(lines)


class _Handler:
    """Executes the first host's requests. `cleanup` ends what they have started."""

    def __init__(
        self, setup: Setup, progress: Callable[[str], None], cleanup: contextlib.ExitStack
    ) -> None:
        self._setup = setup
        self._progress = progress
        self._cleanup = cleanup
        self._options: Mapping[str, object] = {}
        self._ranks: Ranks | None = None

    def handle(self, action: str, arguments: Mapping[str, Any]) -> list[str]:
        if action == "start":
            self._start(**arguments)
        elif action == "metrics" and self._ranks:
            self._ranks.check_running()
            return self._ranks.metrics()
        elif action == "stop" and self._ranks:
            self._ranks.close()
            prefix = f"node rank {self._setup.node_rank}: "
            return [prefix + self._setup.redact(line) for line in self._ranks.log_lines()]
        return []

    def _start(self, *, namespace: str, release: str, is_writer: bool) -> None:
        setup = self._setup
        own = setup.installation(is_writer=is_writer).description.release
        if own != release:
            raise EngineError(
                f"vLLM is {own}, but {release} on node rank 0",
                hint="use the same vLLM and --earlier-python on every host",
            )
        if not self._options:
            # Every host deletes the namespace: a rank that ends late would create it again.
            self._options = self._cleanup.enter_context(
                vllm_check.temporary_options(setup, namespace, self._progress, [])
            )
        self._progress(f"{'starting' if is_writer else 'restarting'} this host's ranks")
        self._ranks = Ranks(setup, self._options, is_writer=is_writer)
        self._cleanup.callback(self._ranks.close)
        self._ranks.launch()
