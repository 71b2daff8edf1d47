"""`PluginThread`: a hung call blocks no caller past its deadline; expired calls never start."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator

import pytest

from kvorum.core.errors import DeadlineError, OverloadedError, UnavailableError
from kvorum.offload.plugin_thread import WAITING_CALLS_MAX, PluginThread


@pytest.fixture
def plugin_thread() -> Iterator[PluginThread]:
    plugin_thread = PluginThread("test")
    yield plugin_thread
    plugin_thread.close()


def soon() -> float:
    return time.monotonic() + 0.05


def later() -> float:
    return time.monotonic() + 30.0


def test_call_returns_the_result_or_raises_the_exception(plugin_thread: PluginThread) -> None:
    assert plugin_thread.call(lambda: 7, later()) == 7
    with pytest.raises(ZeroDivisionError):
        plugin_thread.call(lambda: 1 // 0, later())


def test_hung_call_times_out_and_expired_queued_calls_never_start(
    plugin_thread: PluginThread,
) -> None:
    unblock = threading.Event()
    begun: list[int] = []
    with pytest.raises(DeadlineError):
        plugin_thread.call(unblock.wait, soon())
    with pytest.raises(DeadlineError):
        plugin_thread.call(lambda: begun.append(1), soon())
    unblock.set()
    assert plugin_thread.call(lambda: len(begun), later()) == 0


def test_waiting_calls_are_bounded(plugin_thread: PluginThread) -> None:
    unblock = threading.Event()
    with pytest.raises(DeadlineError):
        plugin_thread.call(unblock.wait, soon())
    for _ in range(WAITING_CALLS_MAX):
        with pytest.raises(DeadlineError):
            plugin_thread.call(lambda: None, 0.0)
    with pytest.raises(OverloadedError):
        plugin_thread.call(lambda: None, 0.0)
    unblock.set()


def test_closed_thread_rejects_calls() -> None:
    plugin_thread = PluginThread("test")
    assert plugin_thread.call(lambda: 1, later()) == 1
    plugin_thread.close()
    plugin_thread.close()
    with pytest.raises(UnavailableError):
        plugin_thread.call(lambda: 1, later())
