"""An engine's connection to the audit ledger: follows it, reports to it, and deletes for it."""

from __future__ import annotations

import asyncio
import logging
import random
import threading
from collections import deque
from collections.abc import Collection, Sequence
from concurrent import futures
from dataclasses import replace
from typing import Final

from kvorum.client.api.sync import Client
from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks
from kvorum.client.lowlevel import access
from kvorum.client.lowlevel.audit_calls import SHARE_S, AuditCalls
from kvorum.core.audit.ledger import HEARTBEAT_S, OPINIONS_MAX, Ledger, Opinion, Report
from kvorum.core.audit.rules import DISPUTES_MAX, awaits_report
from kvorum.core.errors import (
    KvorumError,
    NamespaceNotFoundError,
    UnauthenticatedError,
    UnavailableError,
)
from kvorum.core.keys import KnownKeys
from kvorum.core.pacing.backoff import Backoff
from kvorum.system.periodic import wait_for_event

_LOG: Final = logging.getLogger(__name__)

_RETRY_S_MIN: Final = 0.25
_AWAITED_REPORT_S: Final = 2.0
_FIRST_LEDGER_WAIT_S: Final = 1.0
_DELETE_WAIT_S: Final = 0.1
"""A save that overtakes the delete is lost, so a lookup waits for it this long."""
_DELETES_MAX: Final = 16
"""At once. A removed block is not loaded in any case, and its next lookup deletes it."""


class AuditLink:
    """Runs on a client's event loop, until that is closed. Any thread may call it.

    Only that loop changes the attributes.

    Attributes:
        ledger: the latest one that the members have sent.
        is_cut_off: whether the latest report has failed.
        is_watching: False while the members do not respond, so that `resets` may be behind.
    """

    def __init__(self, client: Client, identity: Report) -> None:
        self.ledger = Ledger()
        self.is_cut_off = False
        self.is_watching = True
        self._client = client
        self._calls = AuditCalls(client)
        self._totals = identity
        self._version: int | None = None
        self._has_ledger = threading.Event()
        self._report_due = asyncio.Event()
        self._unsent: deque[Opinion] = deque(maxlen=OPINIONS_MAX)
        self._differing_hits: deque[HitBlocks] = deque(maxlen=DISPUTES_MAX)
        self._deleting: dict[bytes, asyncio.Event] = {}
        """By its last key, the end of each running delete."""
        self._running = client.submit(self._run())

    @property
    def resets(self) -> int:
        """See `AuditCalls`."""
        return self._calls.resets

    def known_ledger(self) -> Ledger:
        """Return the ledger, or raise `UnavailableError` if the members have not sent it yet."""
        if not self._has_ledger.wait(_FIRST_LEDGER_WAIT_S):
            raise UnavailableError("the members have not said which blocks audits have removed")
        return self.ledger

    def report(self, opinions: Sequence[Opinion], differing_hit: HitBlocks | None) -> None:
        """Report an audit in the background. Without `differing_hit`, it has matched."""
        self._client.submit(self._queue(opinions, differing_hit))

    def delete(self, blocks: HitBlocks, indices: Sequence[int], *, waits: bool = True) -> None:
        """Start to delete some of the blocks, and wait briefly."""
        deleted = self._client.submit(self._delete(blocks, indices))
        futures.wait([deleted], _DELETE_WAIT_S if waits else 0.0)

    def send_matches(self, ids: Sequence[int], writers: Collection[int]) -> None:
        """Send the members the ids of matches that concern faulty writers, in the background."""
        self._client.submit(self._share(ids, writers, ()))

    def find_matches(self, ids: Sequence[int]) -> set[int]:
        """Return those of the ids that other engines have matched, as far as is known in time."""
        if self.is_cut_off:
            return set()
        try:
            return self._client.submit(self._share((), (), ids)).result(2 * SHARE_S)
        except TimeoutError:
            return set()

    def close(self) -> None:
        """Stop following and reporting."""
        self._running.cancel()

    async def _run(self) -> None:
        while True:
            try:
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(self._watch())
                    tasks.create_task(self._send_reports())
            except Exception:  # noqa: BLE001  # with an outdated ledger, removed KV would be loaded
                _LOG.exception("Kvorum failed to follow the audit ledger, retrying")
                await asyncio.sleep(_AWAITED_REPORT_S)

    async def _watch(self) -> None:
        backoff = Backoff(_RETRY_S_MIN, _FIRST_LEDGER_WAIT_S, random.uniform)
        is_connected = False
        while True:
            try:
                # A long poll would show only at its end that the members are back.
                known_version = self._version if is_connected else None
                version, ledger = await self._calls.watch(known_version)
                is_connected = True
                self.is_watching = True
                await self._adopt(version, ledger)
                backoff.reset()
            except KvorumError as error:
                if is_connected and isinstance(error, UnauthenticatedError):
                    self._report_due.set()  # its refusal shows operators which engine it is
                is_connected = False
                self.is_watching = isinstance(error, NamespaceNotFoundError)
                _LOG.debug("audit ledger not read: %s", error)
                await asyncio.sleep(backoff.next_s())

    async def _send_reports(self) -> None:
        backoff = Backoff(_RETRY_S_MIN, HEARTBEAT_S, random.uniform)
        while True:
            self._report_due.clear()
            await self._send_report()
            if self.is_cut_off:
                wait_s = backoff.next_s()
            else:
                backoff.reset()
                is_awaited = awaits_report(self.ledger, self._totals.engine)
                wait_s = _AWAITED_REPORT_S if is_awaited else HEARTBEAT_S
            await wait_for_event(self._report_due, wait_s)

    async def _send_report(self) -> None:
        opinions = tuple(self._unsent)
        self._unsent.clear()
        try:
            version, ledger = await self._calls.report(replace(self._totals, opinions=opinions))
        except KvorumError as error:
            _LOG.debug("audit report failed: %s", error)
            self._unsent = deque([*opinions, *self._unsent], OPINIONS_MAX)
            self.is_cut_off = True
            return
        self.is_cut_off = False
        await self._adopt(version, ledger)

    async def _queue(self, opinions: Sequence[Opinion], differing_hit: HitBlocks | None) -> None:
        if differing_hit is None:
            self._totals = replace(self._totals, matches=self._totals.matches + 1)
        else:
            self._differing_hits.append(differing_hit)
        if opinions:
            self._unsent.extend(opinions)
            self._report_due.set()

    async def _adopt(self, version: int, ledger: Ledger) -> None:
        if self._version is not None and version <= self._version:
            return
        self._version = version
        self.ledger = ledger
        self._has_ledger.set()
        hits = {hit: hit.removed(ledger) for hit in self._differing_hits}
        removed = {hit: indices for hit, indices in hits.items() if indices}
        for hit in removed:
            self._differing_hits.remove(hit)
        await asyncio.gather(*(self._delete(hit, at) for hit, at in removed.items()))
        if any(record.engine == self._totals.engine for record in ledger.engines):
            self._report_due.set()  # agreement needs proof that this engine still runs

    async def _share(
        self, matched: Sequence[int], writers: Collection[int], unknown: Sequence[int]
    ) -> set[int]:
        try:
            return await self._calls.share_matches(matched, writers, unknown)
        except KvorumError as error:
            _LOG.debug("audit matches not shared: %s", error)
            return set()

    async def _delete(self, blocks: HitBlocks, indices: Sequence[int]) -> None:
        last_key = blocks.keys[indices[-1]]
        if (ended := self._deleting.get(last_key)) is not None:
            await ended.wait()
            return
        if len(self._deleting) >= _DELETES_MAX:
            return
        # The earlier keys of a chain determine where the later ones are stored.
        kept = blocks.without(indices).keys
        keys = KnownKeys(
            (*kept, *blocks.keys_to_delete(indices)), self._client.fingerprint.block_tokens
        )
        self._deleting[last_key] = asyncio.Event()
        try:
            await access.delete(self._client, keys, len(kept))
        except KvorumError as error:
            _LOG.warning("Kvorum could not delete blocks that an audit removed: %s", error)
        else:
            deleted = self._totals.deleted_blocks + len(indices)
            self._totals = replace(self._totals, deleted_blocks=deleted)
        finally:
            self._deleting.pop(last_key).set()
