"""A child process whose descendants end with it, and HTTP calls to it."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Final, Protocol, Self

from kvorum.tools.errors import CommandError

REQUEST_S: Final = 1_800.0
OPENER: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))
_POLL_S: Final = 0.2
_ERROR_LINE: Final = re.compile(r"(?:\b[\w.]*(?:Error|Exception)|\berror): .*")
_WARNING_LINE: Final = re.compile(r"^.*\bWARNING\b.*$", re.MULTILINE)
_ERROR_LINES_MAX: Final = 4
_LINE_CHARS_MAX: Final = 500


class EngineError(CommandError):
    """An engine or one of its services did not start, or failed a request."""

    code = "ENGINE"


class Child(Protocol):
    """The part of `subprocess.Popen` that `ProcessGroup` uses."""

    pid: int
    stdin: IO[bytes] | None

    def poll(self) -> int | None:
        """Return the exit status; None while it runs."""


def read_url(url: str | urllib.request.Request, body: bytes | None = None) -> str:
    """Return the response to a GET, or with a body to a POST. No proxy is used."""
    with OPENER.open(url, body, REQUEST_S) as response:
        text: str = response.read().decode()
    return text


def metric(exposition: str, name: str, labels: str = "") -> float:
    """Return the sum of a metric's series whose labels contain the text `labels`."""
    series = re.findall(rf"^{re.escape(name)}(\{{.*\}})? (\S+)$", exposition, re.MULTILINE)
    return sum(float(value) for found, value in series if labels in found)


class ProcessGroup:
    """A command in its own process group, with its output in a temporary file.

    Entering starts it and waits until `health_url` responds; `launch` starts it earlier.
    """

    start_s = 3_600.0
    """Time until it must respond. A large model may first be downloaded and compiled."""
    stop_s = 30.0
    """Time between SIGTERM and SIGKILL."""

    def __init__(
        self,
        name: str,
        command: Sequence[str | Path],
        environment: Mapping[str, str],
        health_url: str = "",
    ) -> None:
        self.name = name
        self.command = command
        self.environment = environment
        self._health_url = health_url
        self._child: Child | None = None
        self._log_path: Path | None = None
        self._final_log = ""

    def __enter__(self) -> Self:
        try:
            self.launch().wait_until(self._is_healthy)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            error.add_note(f"{self.name}'s log ends with:\n{self.log[-4_000:]}")
        self.close()

    @property
    def pid(self) -> int | None:
        """The id of the first process and of the group; None unless it was launched."""
        return self._child.pid if self._child else None

    @property
    def log(self) -> str:
        """The output so far, also after `close`."""
        return self._log_path.read_text(errors="replace") if self._log_path else self._final_log

    def launch(self) -> Self:
        """Start the command, unless it runs; raises `EngineError`."""
        if self._child is None:
            handle, name = tempfile.mkstemp(prefix="kvorum-engine-", suffix=".log")
            os.close(handle)
            self._log_path = Path(name)
            try:
                self._child = self._spawn(self._log_path)
            except OSError as error:
                self.close()
                raise EngineError(f"cannot run {self.command[0]}: {error.strerror}") from error
        return self

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition; raises `EngineError` if the process exits or `start_s` passes."""
        deadline = time.monotonic() + self.start_s
        while True:
            status = self._child.poll() if self._child else 0
            if condition():
                return
            if status is not None or time.monotonic() > deadline:
                break
            time.sleep(_POLL_S)
        event = f"exited with {status}" if status is not None else f"took {self.start_s:.0f} s"
        error = EngineError(f"{self.name} did not start, and {event}: {self.errors()}")
        error.add_note(f"Its log ends with:\n{self.log[-16_000:]}")
        raise error

    def check_running(self) -> None:
        """Raise `EngineError` if the launched process has exited."""
        if self._child and (status := self._child.poll()) is not None:
            raise EngineError(f"{self.name} exited with {status}: {self.errors()}")

    def errors(self) -> str:
        """Return the first distinct errors in the log, or else its last line."""
        log = _WARNING_LINE.sub("", self.log)
        lines = list(dict.fromkeys(_ERROR_LINE.findall(log))) or log.strip().splitlines()[-1:]
        return " | ".join(line[:_LINE_CHARS_MAX] for line in lines[:_ERROR_LINES_MAX])

    def close(self, *, wait: bool = True) -> None:
        """End all processes of the group; with `wait`, let the first one shut down. Idempotent."""
        child, self._child = self._child, None
        try:
            if child is not None and wait and child.poll() is None:
                os.kill(child.pid, signal.SIGTERM)
                _wait_for_exit(child, self.stop_s)
        finally:
            if child is not None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)
                if child.stdin is not None:
                    child.stdin.close()
                _wait_for_exit(child, self.stop_s)
            if self._log_path is not None:
                self._final_log = self.log
                self._log_path.unlink()
                self._log_path = None

    def _spawn(self, log_path: Path) -> Child:
        with log_path.open("a") as log:
            return subprocess.Popen(  # noqa: S603  # the caller's own command
                self.command,
                bufsize=0,
                env=self.environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                process_group=0,
            )

    def _is_healthy(self) -> bool:
        try:
            read_url(self._health_url)
        except OSError:
            return False
        return True


def _wait_for_exit(child: Child, timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while child.poll() is None and time.monotonic() < deadline:
        time.sleep(_POLL_S / 4)
