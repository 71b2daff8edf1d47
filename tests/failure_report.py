"""Adds the machine's load and the ends of the nodes' logs to a failure.

It is a pytest plug-in, and `on_failure` does the same for a suite that is a program.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path
from unittest import mock
from weakref import WeakKeyDictionary

import pytest

LINES = 30
LOGS_MAX = 24
_TAIL_BYTES = 16 << 10

_running = WeakKeyDictionary[object, Path]()
_ended: dict[Path, str] = {}
"""The tails of nodes that ended in this test. A cluster deletes its logs before the report."""


def watch(process: object, log: Path) -> None:
    """Report `log` while the object `process` exists. Every `NodeProcess` is watched already."""
    _running[process] = log


def load() -> str:
    averages = ", ".join(f"{average:.1f}" for average in os.getloadavg())
    return f"load over 1, 5 and 15 minutes: {averages}, on {os.cpu_count()} CPUs"


def tail(log: Path) -> str:
    """Return a heading and the last lines of a log."""
    try:
        with log.open("rb") as file:
            file.seek(max(file.seek(0, os.SEEK_END) - _TAIL_BYTES, 0))
            lines = file.read(_TAIL_BYTES).decode(errors="replace").splitlines()[-LINES:]
    except OSError as error:
        lines = [f"cannot read it: {error.strerror}"]
    return "\n".join([f"--- {log}", *lines])


def _describe(other_logs: Iterable[Path] = ()) -> str:
    tails = {log: tail(log) for log in other_logs} | _ended
    tails |= {log: tail(log) for log in list(_running.values())}
    omitted = [f"--- {log} (not shown)" for log in list(tails)[:-LOGS_MAX]]
    return "\n".join([load(), *omitted, *list(tails.values())[-LOGS_MAX:]])


@contextlib.contextmanager
def _watching_nodes() -> Iterator[None]:
    from kvorum.tools.local.node_process import NodeProcess  # noqa: PLC0415  # after conftest's variables

    start, kill = NodeProcess.start, NodeProcess.kill

    @functools.wraps(start)
    def start_and_watch(node: NodeProcess, **options: bool) -> None:
        watch(node, node.log)
        start(node, **options)

    @functools.wraps(kill)
    def kill_and_keep_tail(node: NodeProcess) -> None:
        kill(node)
        if log := _running.pop(node, None):
            _ended[log] = tail(log)

    with mock.patch.multiple(NodeProcess, start=start_and_watch, kill=kill_and_keep_tail):
        yield


def show() -> None:
    """Print the report, within `on_failure`, for a failure that does not end the program."""
    sys.stderr.write(f"{_describe()}\n")


@contextlib.contextmanager
def on_failure() -> Iterator[None]:
    """Print the report if the body raises, or exits with a failure after it has started a node."""
    with _watching_nodes():
        try:
            yield
        except (Exception, SystemExit) as error:
            if not isinstance(error, SystemExit) or (error.code and (_running or _ended)):
                show()
            raise


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop() -> Generator[None, object, object]:
    with _watching_nodes():
        return (yield)


def pytest_runtest_logstart() -> None:
    _ended.clear()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        # For the nodes of a command that the test ran, such as `kvorum up`.
        directory = (getattr(item, "funcargs", None) or {}).get("tmp_path")
        logs = sorted([*directory.glob("*.log"), *directory.glob("*/*.log")]) if directory else []
        report.sections.append(("load and node logs", _describe(filter(Path.is_file, logs))))
    return report
