"""Decides whether a drive is in use.

    in use ──hung, slow or an error──▶ suspended ──no probe passes in time──▶ failed
       ▲                                   │
       └──────────a probe passes───────────┘

A suspended drive takes no new blocks but keeps its own, so a controller reset or a snapshot does
not cost terabytes of cache. A failed one is out of use until the node restarts.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import time
from pathlib import Path
from typing import Final

from kvorum.core.status.disk_status import DriveCondition
from kvorum.node.tiers.cold.segments.store import SegmentStore
from kvorum.node.tiers.cold.segments.threads import RATE_BYTES_S_MIN, IoThreads
from kvorum.node.tiers.errors import EXHAUSTED_ERRNOS
from kvorum.system import periodic
from kvorum.system.files import NO_SPACE_ERRNOS
from kvorum.system.periodic import wait_for_event

_LOG: Final = logging.getLogger(__name__)

SUSPEND_S: Final = 5.0
"""The stall or delay at which a drive is suspended."""
FAIL_S: Final = 40.0
"""How long it may stay suspended. Linux resets an NVMe controller after 30 s."""
FAIL_AT_START_S: Final = 10.0
"""The same while the node waits for the drive to become ready."""
CHECK_S: Final = 1.0
_PROBE_BYTES: Final = 4 << 20
_NOT_THE_DRIVE: Final = NO_SPACE_ERRNOS | EXHAUSTED_ERRNOS
_UNRESPONSIVE: Final = (DriveCondition.HUNG, DriveCondition.SLOW)
_BY_ERRNO: Final = {errno.EROFS: DriveCondition.READ_ONLY, errno.ENOENT: DriveCondition.ABSENT}


def condition_of(error: OSError) -> DriveCondition:
    """Classify the error of an operation on a drive's directory."""
    return _BY_ERRNO.get(error.errno or 0, DriveCondition.ERRORS)


class DriveHealth:
    """The state of one drive.

    Attributes:
        fault: why it is suspended or has failed; None while it is in use.
        has_failed: whether it is out of use until the node restarts.
    """

    def __init__(self, directory: Path, threads: IoThreads) -> None:
        self.fault: DriveCondition | None = None
        self.has_failed = False
        self._wake = asyncio.Event()
        self._directory = directory
        self._threads = threads
        self._suspended_s = 0.0

    @property
    def is_responsive(self) -> bool:
        """Whether it is worth reading from. A drive that only rejects writes still is."""
        return not self.has_failed and self.fault not in _UNRESPONSIVE

    def advance(self, passed_s: float, fail_s: float) -> None:
        """Let time pass, and fail the drive once it has been suspended for `fail_s`."""
        self._threads.advance(passed_s)
        if self._threads.stalled_s >= SUSPEND_S:
            self._suspend(DriveCondition.HUNG)
        elif self._threads.delay_s > SUSPEND_S:
            self._suspend(DriveCondition.SLOW)
        if self.fault is not None:
            self._suspended_s += passed_s
            if self._suspended_s >= fail_s:
                self.fail(self.fault, f"suspended for {self._suspended_s:.0f} s")

    def fail(self, fault: DriveCondition, detail: str) -> None:
        """Take the drive out of use until the node restarts."""
        if self.has_failed:
            return
        self.fault = fault
        self.has_failed = True
        self._wake.set()
        _LOG.error("drive failed: directory=%s condition=%s: %s", self._directory, fault, detail)
        self._threads.close()

    async def check(self, store: SegmentStore) -> None:
        """Measure the drive's space until it fails; probe it after errors and while suspended."""
        known_errors = 0
        has_warned = store.space.is_reduced
        while not await self._pause():
            errors = store.counters.disk_errors
            try:
                await store.measure()
                if self.fault is not None or errors > known_errors:
                    await self._probe(store)
            except OSError as error:
                if error.errno in _NOT_THE_DRIVE:
                    self._resume()
                else:
                    self._suspend(condition_of(error))
            known_errors = errors
            if store.space.is_reduced and not has_warned:
                has_warned = True
                _LOG.warning("the cold tier shrinks for other files: directory=%s", self._directory)

    async def _pause(self) -> bool:
        """Wait for the next check; return whether the drive has failed."""
        if self.fault is not None:  # a slow probe must not follow the previous one at once
            await wait_for_event(self._wake, CHECK_S)
        else:
            await periodic.wait(self._wake, CHECK_S)
        return self.has_failed

    async def _probe(self, store: SegmentStore) -> None:
        began_s = time.monotonic()
        await self._threads.run(store.disk.probe, _PROBE_BYTES)
        if time.monotonic() - began_s <= 2 * _PROBE_BYTES / RATE_BYTES_S_MIN:
            self._resume()
        elif self.fault is not None:
            self._suspend(DriveCondition.SLOW)

    def _suspend(self, fault: DriveCondition) -> None:
        if self.has_failed:
            return
        if self.fault is None:
            _LOG.warning("drive suspended: directory=%s condition=%s", self._directory, fault)
        self.fault = fault
        if not self.is_responsive:
            self._threads.abandon_reads()

    def _resume(self) -> None:
        if self.fault is None or self.has_failed or self._threads.stalled_s >= SUSPEND_S:
            return
        _LOG.info("drive is in use again: directory=%s", self._directory)
        self.fault = None
        self._suspended_s = 0.0
        self._threads.delay_s = 0.0
