"""Guard: what hangs in it holds up nobody, and what has not begun in time never does."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator

import pytest

from kvorum.core.errors import DeadlineError, OverloadedError, UnavailableError
from kvorum.offload.plugin_thread import WAITING_CALLS_MAX, PluginThread


@pytest.fixture
def guard() -> Iterator[PluginThread]:
    guard = PluginThread("test")
    yield guard
    guard.close()


def soon() -> float:
    return time.monotonic() + 0.05


def later() -> float:
    return time.monotonic() + 30.0


def test_it_returns_and_raises_what_the_function_does(guard: PluginThread) -> None:
    assert guard.call(lambda: 7, later()) == 7
    with pytest.raises(ZeroDivisionError):
        guard.call(lambda: 1 // 0, later())


def test_a_call_that_hangs_costs_its_deadline_and_those_behind_it_never_begin(
    guard: PluginThread,
) -> None:
    let_go = threading.Event()
    begun: list[int] = []
    with pytest.raises(DeadlineError):
        guard.call(let_go.wait, soon())
    with pytest.raises(DeadlineError):
        guard.call(lambda: begun.append(1), soon())
    let_go.set()
    assert guard.call(lambda: len(begun), later()) == 0


def test_no_more_calls_wait_than_the_limit(guard: PluginThread) -> None:
    let_go = threading.Event()
    with pytest.raises(DeadlineError):
        guard.call(let_go.wait, soon())
    for _ in range(WAITING_CALLS_MAX):
        with pytest.raises(DeadlineError):
            guard.call(lambda: None, 0.0)
    with pytest.raises(OverloadedError):
        guard.call(lambda: None, 0.0)
    let_go.set()


def test_a_closed_guard_calls_nothing() -> None:
    guard = PluginThread("test")
    assert guard.call(lambda: 1, later()) == 1
    guard.close()
    guard.close()
    with pytest.raises(UnavailableError):
        guard.call(lambda: 1, later())
