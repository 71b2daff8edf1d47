"""Runs one request against several nodes, until the first or all have succeeded."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import TypeAlias, TypeVar

from kvorum.client.transport.rpc import Method, RequestT, ResponseT, RpcClient
from kvorum.core.errors import (
    KvorumError,
    UnavailableError,
)
from kvorum.placement.topology import Member

T = TypeVar("T")

Attempt: TypeAlias = "Callable[[], Awaitable[T]]"


def attempts_at(
    rpc: RpcClient,
    members: Iterable[Member],
    method: Method[RequestT, ResponseT],
    request: RequestT,
    timeout_s: float,
) -> list[Attempt[ResponseT]]:
    """Return a call to each of `members`. None affects the node's health."""

    async def call(member: Member) -> ResponseT:
        stub = method(rpc.pool.link(member.address))
        return await rpc.unary_untracked(member.name, stub, request, timeout_s)

    return [partial(call, member) for member in members]


async def first_success(attempts: Sequence[Attempt[T]], stagger_s: float) -> T:
    """Return the first success, starting the next attempt after `stagger_s` or a failure.

    If all fail, raises the first non-retryable error, or else the first error.
    """
    errors: list[KvorumError] = []
    running: set[asyncio.Task[T | KvorumError]] = set()
    waiting = list(attempts)
    async with asyncio.TaskGroup() as group:
        while waiting or running:
            if waiting:
                running.add(group.create_task(_caught(waiting.pop(0))))
            done, running = await asyncio.wait(
                running,
                timeout=stagger_s if waiting else None,
                return_when=asyncio.FIRST_COMPLETED,
            )
            for task in done:
                result = task.result()
                if not isinstance(result, KvorumError):
                    _cancel(running)
                    return result
                errors.append(result)
    raise _best_error(errors)


async def successes(attempts: Sequence[Attempt[T]], grace_s: float) -> list[T]:
    """Run all attempts at once; return the successes, waiting `grace_s` for stragglers.

    If all fail, raises like `first_success`.
    """
    timeout: float | None = None
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(_caught(attempt)) for attempt in attempts]
        running = set(tasks)
        while running:
            done, running = await asyncio.wait(
                running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                break
            if any(not isinstance(task.result(), KvorumError) for task in done):
                timeout = grace_s
        _cancel(running)
    results = [task.result() for task in tasks if task.done() and not task.cancelled()]
    good = [result for result in results if not isinstance(result, KvorumError)]
    if not good:
        raise _best_error([result for result in results if isinstance(result, KvorumError)])
    return good


async def all_results(calls: Iterable[Awaitable[T]]) -> list[T]:
    """Run calls at once. Unlike `gather`, let all end before raising the first one's error."""
    results = []
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results


async def _caught(attempt: Attempt[T]) -> T | KvorumError:
    try:
        return await attempt()
    except KvorumError as error:
        return error


def _cancel(tasks: set[asyncio.Task[T | KvorumError]]) -> None:
    for task in tasks:
        task.cancel()


def _best_error(errors: Sequence[KvorumError]) -> KvorumError:
    if not errors:
        return UnavailableError("no node to query")
    return next((error for error in errors if not error.retryable), errors[0])
