"""Staging to an unreachable peer ends without a traceback in the node's log."""

from __future__ import annotations

import asyncio
import gc
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.core.errors import DeadlineError
from kvorum.node.member.strong.fanout import _Remote


async def test_read_that_fails_on_cancellation_logs_no_unretrieved_exception(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def read() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError as error:  # as gRPC does
            raise ConnectionRefusedError from error

    call = SimpleNamespace(read=read, cancel=lambda: None)
    peer: Any = SimpleNamespace(member=SimpleNamespace(name="b"), stage=lambda: call)
    remote = _Remote(peer, 1, 0.01)
    await remote.task
    await asyncio.sleep(0.01)
    gc.collect()
    assert isinstance(remote.results[0], DeadlineError)
    assert "never retrieved" not in caplog.text
