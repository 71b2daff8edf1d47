"""Runs work while holding the autoscaler's lease, so that only one autoscaler is active."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final, NoReturn

from kvorum.client.admin.policies import Policies
from kvorum.core.errors import (
    KvorumError,
    LeaseExpiredError,
    PermissionDeniedError,
    UnauthenticatedError,
)

_LOG: Final = logging.getLogger(__name__)

_RENEWALS_PER_TTL: Final = 4
_RELEASE_S: Final = 2.0
_FATAL: Final = (UnauthenticatedError, PermissionDeniedError)


class LeaderElection:
    """Competes for the lease under the name `holder`, which must be unique."""

    def __init__(self, policies: Policies, holder: str, ttl_s: float) -> None:
        self._policies = policies
        self._holder = holder
        self._ttl_s = ttl_s
        self._logged = ""

    async def run(self, work: Callable[[int], Coroutine[Any, Any, None]]) -> NoReturn:
        """Run `work` with the fencing token whenever the lease is held, until cancelled.

        Raises:
            KvorumError: the token was rejected. A restart reads it again.
        """
        while True:
            try:
                lease = await self._policies.lease(self._holder, self._ttl_s)
                if lease.fence:
                    await self._lead(lease.fence, work)
                self._standby(f"{lease.holder} is active")
            except _FATAL:
                raise
            except KvorumError as error:
                self._standby(error.message)
            await asyncio.sleep(self._ttl_s / _RENEWALS_PER_TTL)

    async def _lead(self, fence: int, work: Callable[[int], Coroutine[Any, Any, None]]) -> None:
        _LOG.info("active: name=%s fence=%d", self._holder, fence)
        self._logged = ""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._renew(fence))
                group.create_task(work(fence))
        except* KvorumError as errors:
            raise _first(errors) from None
        finally:
            with contextlib.suppress(KvorumError, TimeoutError):  # it expires anyway
                async with asyncio.timeout(_RELEASE_S):
                    await self._policies.lease(self._holder, 0, fence=fence)

    async def _renew(self, fence: int) -> NoReturn:
        """Renew the lease until it has ended. Safety comes from the token, not from this timer."""
        while True:
            await asyncio.sleep(self._ttl_s / _RENEWALS_PER_TTL)
            try:
                lease = await self._policies.lease(self._holder, self._ttl_s, fence=fence)
            except _FATAL:
                raise
            except KvorumError as error:
                _LOG.warning("lease renewal failed: %s", error)
                continue
            if not lease.fence:
                raise LeaseExpiredError("the lease has ended")

    def _standby(self, reason: str) -> None:
        if reason != self._logged:
            _LOG.info("standby: %s", reason)
        self._logged = reason


def _first(error: BaseException) -> BaseException:
    return _first(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error
