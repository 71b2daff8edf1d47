"""Servers that are forked from one process that has done their imports."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import runpy
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

from bench.serving import models
from kvorum.tools.engine import launcher
from kvorum.tools.engine.process import ProcessGroup
from kvorum.tools.engine.server import Server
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


def _serve(prepare: Callable[[], None] | None, request: Mapping[str, object]) -> None:
    if prepare is not None:
        prepare()
    launcher.serve(request["arguments"], request["overrides"])


@contextlib.contextmanager
def saved_model(model: Mapping[str, object]) -> Iterator[Path]:
    """Yield a temporary directory with a model of `models`."""
    with tempfile.TemporaryDirectory(prefix="kvorum-serving-") as name:
        saver = CONTEXT.Process(target=models.save, args=(model, Path(name)))
        saver.start()
        saver.join()
        yield Path(name)


class ForkedVllm(Server):
    """A vLLM server with this process's environment, whose process first calls `prepare`."""

    start_s = 600.0

    def __init__(
        self,
        arguments: Sequence[str],
        transfer_config: object,
        prepare: Callable[[], None] | None = None,
    ) -> None:
        super().__init__([sys.executable], arguments, {}, kv_transfer_config=transfer_config)
        self._prepare = prepare

    def _spawn(self, log_path: Path) -> _Child:
        return _Child(log_path, _serve, self._prepare, self.request)


class ForkedScript(ProcessGroup):
    """A Python script with this process's environment."""

    def _spawn(self, log_path: Path) -> _Child:
        return _Child(log_path, _run_script, [*map(str, self.command)])


class ForkedLmcache(LmcacheServer, ForkedScript):
    """`lmcache server` with this process's environment."""
