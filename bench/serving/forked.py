"""Servers that are forked from one process that has done their imports."""

from __future__ import annotations

import multiprocessing
import os
import runpy
import sys
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

from kvorum.cli.engine import launcher
from kvorum.cli.engine.server import Server
from tests.engines.lmcache.server import LmcacheServer

CONTEXT: Final = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload(["bench.serving.preload"])


class _Child:
    """Runs a function in a new process group, which ends when this process does."""

    def __init__(self, log_path: Path, function: Callable[..., None], *arguments: object) -> None:
        theirs, self.stdin = CONTEXT.Pipe()
        self._process = CONTEXT.Process(target=_run, args=(theirs, log_path, function, *arguments))
        self._process.start()
        theirs.close()
        self.pid = self._process.pid
        self.stdin.recv()  # its group exists

    def poll(self) -> int | None:
        return self._process.exitcode


def _run(
    parent: Connection, log_path: Path, function: Callable[..., None], *arguments: object
) -> None:
    os.setpgid(0, 0)
    parent.send(None)
    launcher.end_with_parent(parent.fileno())
    with log_path.open("a") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    function(*arguments)


def _run_script(command: Sequence[str]) -> None:
    sys.argv = list(command)
    runpy.run_path(command[0], run_name="__main__")


class ForkedVllm(Server):
    """A vLLM server with this process's environment."""

    start_s = 600.0

    def __init__(self, arguments: Sequence[str], transfer_config: object) -> None:
        super().__init__([sys.executable], arguments, {}, kv_transfer_config=transfer_config)

    def _spawn(self, log_path: Path) -> _Child:
        request = self.request
        return _Child(log_path, launcher.serve, request["arguments"], request["overrides"])


class ForkedLmcache(LmcacheServer):
    """`lmcache server` with this process's environment."""

    def _spawn(self, log_path: Path) -> _Child:
        return _Child(log_path, _run_script, [*map(str, self.command)])
