"""One cache node as a child process.

Both output streams go to a log file that the node itself truncates (see `watchdog`), so that a busy
or stopped parent cannot block it.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from kvorum.core.errors import DeadlineError, InvalidArgumentError, UnavailableError
from kvorum.node.config import AWAIT_READINESS_VARIABLE, SUPERVISED_VARIABLE
from kvorum.tools.errors import ExitCode

POLL_S: Final = 0.02
"""The polling interval for a process or its log."""

_TAIL_LINES: Final = 12
_TAIL_BYTES: Final = 8_192
_KILL_S: Final = 10.0
_EXITED: Final = frozenset("ZX")
_STOPPED: Final = frozenset("Tt")


class CancelledError(Exception):
    """A wait was cancelled."""


def never() -> bool:
    """The default cancellation check, which always returns False."""
    return False


class NodeProcess:
    """A member of a local cluster. Every method except `start` may be called in any state."""

    def __init__(self, name: str, command: Sequence[str], log: Path) -> None:
        self.name = name
        self.log = log
        self._command = list(command)
        self._process: subprocess.Popen[bytes] | None = None
        self._paused = False
        self._log_start = 0

    @property
    def pid(self) -> int | None:
        """The id of the current or last process; None before the first start."""
        return None if self._process is None else self._process.pid

    @property
    def running(self) -> bool:
        """Whether the process exists; a paused one does."""
        return self._process is not None and self._process.poll() is None

    @property
    def returncode(self) -> int | None:
        """Exit status as `subprocess` gives it; None while it runs or before it was started."""
        return None if self._process is None else self._process.poll()

    def start(self, *, await_readiness: bool = False, is_supervised: bool = False) -> None:
        """Start the process without waiting for it to be ready.

        The node prints its ready line once it serves, or with `await_readiness` once it passes
        its readiness check, which needs a majority of its shard. If it `is_supervised`, only
        `kill` ends its drain.

        Raises:
            UnavailableError: it is already running, or cannot be started.
        """
        if self.running:
            raise UnavailableError(f"{self.name} is already running, with pid {self.pid}")
        flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
        log = os.open(self.log, flags, 0o600)
        try:
            self._log_start = os.fstat(log).st_size
            # Its own process group shields the node from the terminal's Ctrl-C. Staying in the
            # session makes the kernel send SIGHUP and SIGCONT to a paused node when its parent
            # dies.
            self._process = subprocess.Popen(  # noqa: S603  # our own command
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={
                    **os.environ,
                    AWAIT_READINESS_VARIABLE: "1" if await_readiness else "",
                    SUPERVISED_VARIABLE: "1" if is_supervised else "",
                },
                process_group=0,
            )
        except OSError as error:
            raise UnavailableError(f"cannot start {self.name}: {error}") from error
        finally:
            os.close(log)
        self._paused = False

    def wait_ready(self, deadline: float, cancelled: Callable[[], bool] = never) -> None:
        """Wait for the ready line until the monotonic time `deadline`.

        Raises:
            InvalidArgumentError: the process exited because of its flags or files.
            UnavailableError: it exited for another reason.
            DeadlineError: the deadline passed. All three include the end of the log.
            CancelledError: `cancelled` returned True.
        """
        wait_all_ready([self], deadline, cancelled)

    def check_running(self) -> None:
        """Raise as `wait_ready` does if the process has exited."""
        if not self.running:
            usage = self.returncode == ExitCode.USAGE
            raise (InvalidArgumentError if usage else UnavailableError)(
                f"{self.name} exited with status {self.returncode} before it was "
                f"ready{self.tail_text()}"
            )

    def is_ready(self) -> bool:
        """Return whether the node has printed its ready line since the last start."""
        line = f"ready {self.name} ".encode()
        with self.log.open("rb") as log:
            log.seek(self._log_start)
            text = log.read()
        return text.startswith(line) or b"\n" + line in text

    def tail(self) -> str:
        """Return the last lines of the log since the last start, at most 12 lines or 8 KiB."""
        try:
            with self.log.open("rb") as log:
                size = log.seek(0, os.SEEK_END)
                log.seek(max(size - _TAIL_BYTES, min(self._log_start, size)))
                text = log.read(_TAIL_BYTES).decode(errors="replace")
        except FileNotFoundError:
            return ""
        return "\n".join(text.splitlines()[-_TAIL_LINES:])

    def tail_text(self) -> str:
        """Return `tail` as the end of an error message."""
        tail = self.tail()
        return f"; end of {self.log}:\n{tail}" if tail else f"; {self.log} is empty"

    def kill(self) -> None:
        """Send SIGKILL and wait until the process and its children have exited."""
        if not self.running:
            return
        self._signal(signal.SIGKILL)
        deadline = time.monotonic() + _KILL_S
        self.wait(deadline)
        # Until the data process has closed its sockets, local clients still read its arena.
        while self._thread_states() - _EXITED and time.monotonic() < deadline:
            time.sleep(POLL_S)

    def pause(self) -> None:
        """Send SIGSTOP and wait until the process and its children have stopped.

        Raises:
            UnavailableError: it is not running.
            DeadlineError: it did not stop.
        """
        if not self.running or self._process is None:
            raise UnavailableError(f"{self.name} is not running")
        self._signal(signal.SIGSTOP)
        self._paused = True
        deadline = time.monotonic() + _KILL_S
        wanted = os.WSTOPPED | os.WNOHANG | os.WNOWAIT
        while (
            os.waitid(os.P_PID, self._process.pid, wanted) is None
            or self._thread_states() - _EXITED - _STOPPED
        ):
            if time.monotonic() >= deadline:
                raise DeadlineError(f"{self.name} did not stop", limit=f"{_KILL_S:g} s")
            time.sleep(POLL_S)

    def resume(self) -> None:
        """Send SIGCONT."""
        self._signal(signal.SIGCONT)
        self._paused = False

    def terminate(self) -> None:
        """Send SIGTERM, resuming a paused process; does not wait."""
        self._signal(signal.SIGTERM)
        if self._paused:
            self.resume()

    def wait(self, deadline: float, cancelled: Callable[[], bool] = never) -> bool:
        """Wait until the process exits, `deadline` passes or the wait is cancelled.

        Returns whether it has exited.
        """
        while self.running:
            if time.monotonic() >= deadline or cancelled():
                return False
            time.sleep(POLL_S)
        return True

    def _signal(self, number: signal.Signals) -> None:
        """Send a signal to the process and what it started, if it still runs."""
        if self._process is not None and self.running:
            os.killpg(self._process.pid, number)

    def _thread_states(self) -> set[str]:
        """Return the states of all threads in the process group; none without `/proc`."""
        states = set()
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # it has exited
                if os.getpgid(int(process.name)) == self.pid:
                    for thread in (process / "task").iterdir():
                        with contextlib.suppress(OSError):
                            stat = (thread / "stat").read_bytes()
                            states.add(stat.rpartition(b")")[2].split()[0].decode())
        return states


def wait_all_ready(
    processes: Sequence[NodeProcess], deadline: float, cancelled: Callable[[], bool] = never
) -> None:
    """Wait for several nodes at once, because one that exits keeps its peers from being ready."""
    while processes := [process for process in processes if not process.is_ready()]:
        for process in processes:
            process.check_running()
        if cancelled():
            raise CancelledError
        if time.monotonic() >= deadline:
            late = processes[0]
            raise DeadlineError(
                f"{late.name} was not ready in time{late.tail_text()}", field="start_s"
            )
        time.sleep(POLL_S)
