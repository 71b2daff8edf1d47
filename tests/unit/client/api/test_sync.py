"""The thread of a `Client`: no caller waits for a loop that has ended."""

from __future__ import annotations

from concurrent.futures import CancelledError
from typing import Final

import pytest

from kvorum.client import AsyncClient
from kvorum.client.api.sync import _LoopThread
from kvorum.core.errors import UnavailableError
from tests.integration.support.values import OPAQUE

TIMEOUT_S: Final = 20.0


async def answer() -> int:
    return 7


@pytest.fixture
def runner() -> _LoopThread:
    return _LoopThread(AsyncClient("127.0.0.1:9", namespace="n", fingerprint=OPAQUE))


def test_submit_after_stop_is_rejected(runner: _LoopThread) -> None:
    assert runner.submit(answer()).result(TIMEOUT_S) == 7
    runner.stop()
    with pytest.raises(UnavailableError, match="closed"):
        runner.submit(answer())


def test_stop_cancels_a_call_that_never_started(
    runner: _LoopThread, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens when a call is submitted just as the loop stops."""
    with monkeypatch.context() as patch:
        patch.setattr(runner._loop, "call_soon_threadsafe", lambda *_, **__: None)
        waiting = runner.submit(answer())
    runner.stop()
    with pytest.raises(CancelledError):
        waiting.result(TIMEOUT_S)
