"""`first_success` and `successes`: results, errors and cancellation of racing attempts."""

from __future__ import annotations

import asyncio

import pytest

from kvorum.client.cluster.attempts import first_success, successes
from kvorum.core.errors import KvorumError, PermissionDeniedError, UnavailableError

LONG_S = 60.0


class ScriptedAttempts:
    """Attempts that succeed, fail or hang, and record their start and cancellation."""

    def __init__(self) -> None:
        self.started: list[str] = []
        self.cancelled: list[str] = []

    def record_start(self, name: str) -> str:
        self.started.append(name)
        return name

    async def succeed(self) -> str:
        return self.record_start("good")

    async def fail(self) -> str:
        self.record_start("down")
        raise UnavailableError("down")

    async def deny(self) -> str:
        self.record_start("denied")
        raise PermissionDeniedError("denied")

    async def hang(self) -> str:
        self.record_start("hung")
        try:
            await asyncio.sleep(LONG_S)
        except asyncio.CancelledError:
            self.cancelled.append("hung")
            raise
        raise AssertionError("waited past the deadline")


async def test_first_success_skips_later_attempts() -> None:
    script = ScriptedAttempts()
    assert await first_success([script.succeed, script.fail], LONG_S) == "good"
    assert script.started == ["good"]


async def test_a_failure_starts_the_next_attempt_at_once() -> None:
    script = ScriptedAttempts()
    async with asyncio.timeout(LONG_S / 2):
        assert await first_success([script.fail, script.succeed], LONG_S) == "good"


async def test_a_slow_attempt_is_overtaken_and_cancelled() -> None:
    script = ScriptedAttempts()
    async with asyncio.timeout(LONG_S / 2):
        assert await first_success([script.hang, script.succeed], 0.001) == "good"
    assert script.cancelled == ["hung"]


async def test_first_success_prefers_a_non_retryable_error() -> None:
    script = ScriptedAttempts()
    with pytest.raises(PermissionDeniedError):
        await first_success([script.fail, script.deny, script.fail], 0.001)
    assert len(script.started) == 3


async def test_first_success_without_attempts_raises() -> None:
    nothing: list[object] = []
    with pytest.raises(KvorumError):
        await first_success(nothing, 1.0)  # type: ignore[arg-type]  # there is no attempt to type


async def test_cancelling_first_success_cancels_its_attempts() -> None:
    script = ScriptedAttempts()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await first_success([script.hang], LONG_S)
    assert script.cancelled == ["hung"]


async def test_successes_returns_timely_results_and_cancels_hung_attempts() -> None:
    script = ScriptedAttempts()
    async with asyncio.timeout(LONG_S / 2):
        got = await successes([script.hang, script.fail, script.succeed, script.succeed], 0.01)
    assert got == ["good", "good"]
    assert script.cancelled == ["hung"]


async def test_successes_prefers_a_non_retryable_error_when_all_fail() -> None:
    script = ScriptedAttempts()
    with pytest.raises(PermissionDeniedError):
        await successes([script.fail, script.deny], LONG_S)
