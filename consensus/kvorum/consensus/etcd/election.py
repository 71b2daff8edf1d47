"""Who leads: whoever wrote the leader's key, for as long as its lease lives.

The term is the revision at which that key was written, so it rises, and no two leaders share one.
Every write of a leader compares it; therefore no clock is trusted, and a lease only says when the
others may go on without the leader.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

import grpc

from kvorum.consensus.errors import IdentityError
from kvorum.consensus.etcd import schema
from kvorum.consensus.etcd.backoff import Backoff
from kvorum.consensus.etcd.connection import CallFailedError, mod_is, put
from kvorum.core.errors import UnavailableError

if TYPE_CHECKING:
    from kvorum.consensus.etcd.connection import Connection
    from kvorum.consensus.etcd.requests import Proposer
    from kvorum.consensus.etcd.schema import Keys
    from kvorum.consensus.etcd.state import ReplicaState

log = logging.getLogger(__name__)

_RENEWALS: Final = 3
"""How often a lease is renewed in the time that it lives."""


class Election:
    """Keeps this replica's lease alive, and takes the leader's key when nobody has it."""

    def __init__(
        self, state: ReplicaState, keys: Keys, connection: Connection, proposing: Proposer
    ) -> None:
        self._state = state
        self._keys = keys
        self._connection = connection
        self._proposing = proposing
        self._own = keys.member(state.life.node)
        self._lease = 0
        self._registered = 0
        self._was_registered = False
        self._woken = state.woken()
        self._handing = state.woken()
        self._loop = asyncio.get_running_loop()

    async def run(self) -> None:
        """Stand for election until cancelled.

        Raises:
            IdentityError: another process runs under this replica's name.
        """
        state, backoff = self._state, Backoff(self._state.settings)
        renewal_s = state.settings.lease_s / _RENEWALS
        while True:
            self._woken.clear()
            try:
                await self._live(renewal_s)
                await self._stand()
            except CallFailedError as error:
                state.review()
                await backoff.wait(error)
            else:
                backoff.reset()
                state.review()
                await self._sleep(max(0.0, state.heard_s + renewal_s - self._loop.time()))

    async def _sleep(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._woken.wait()
        except TimeoutError:
            return

    async def _live(self, renewal_s: float) -> None:
        """Renew the lease if it is time; get one, and write this replica's key, if there is none.

        `heard_s` is the moment before the call: etcd counts from a later one.
        """
        state, begun_s = self._state, self._loop.time()
        if not self._lease:
            self._lease = await self._connection.grant(state.settings.lease_s)
            self._registered = 0
            state.heard_s = begun_s
        elif begun_s - state.heard_s >= renewal_s:
            if await self._connection.keep_alive(self._lease):
                state.heard_s = begun_s
            else:
                self._lease = self._registered = 0
                raise CallFailedError(grpc.StatusCode.NOT_FOUND, "the lease has expired")
        mine = state.members.get(state.life.node)
        if self._registered and mine is not None and mine.revision > self._registered:
            self._check_mine(mine.life)
            self._registered = mine.revision  # written by a try whose answer was lost
        if not self._registered and state.synced:
            await self._register(0 if mine is None else mine.revision)

    def _check_mine(self, life: schema.ReplicaIncarnation) -> None:
        if life != self._state.life:
            raise IdentityError(f"another process runs as {life.node}", field="consensus.node")

    async def _register(self, seen: int) -> None:
        """Write this replica's key: over that of an earlier life, but never over a later one's."""
        mine = self._state.members.get(self._state.life.node)
        if self._was_registered and mine is not None:
            self._check_mine(mine.life)
        response = await self._connection.txn(
            [mod_is(self._own, seen)],
            [put(self._own, schema.pack(self._own, self._state.life), self._lease)],
        )
        if response.succeeded:
            self._registered = response.header.revision
            self._was_registered = True

    async def _stand(self) -> None:
        """Take the leader's key if nobody has it, or an earlier life of this replica."""
        state, key = self._state, self._keys.leader
        seat = state.seat
        is_free = seat is None or (seat.life.node == state.life.node and seat.life != state.life)
        if state.synced and self._registered and is_free and not state.stopped:
            await self._connection.txn(
                [mod_is(key, state.term), mod_is(self._own, self._registered)],
                [put(key, schema.pack(key, state.life), self._lease)],
            )

    async def hand_over(self, to: str) -> None:
        """Give the leader's key to another replica that runs; the caller has a deadline.

        Raises:
            NotLeaderError: this replica doesn't lead, or another one came to lead meanwhile.
            UnavailableError: `to` doesn't run, as far as etcd knows.
        """
        state, term, backoff = self._state, self._state.term, Backoff(self._state.settings)
        state.transferring_to = to
        try:
            while state.term == term:
                self._handing.clear()
                if not state.leads:
                    raise state.not_leader()
                if self._proposing.is_empty:
                    await self._hand(to, term, backoff)
                if state.term == term:
                    await self._handing.wait()
        finally:
            state.transferring_to = None
        if state.leader != to:
            raise state.not_leader("another one leads")

    async def _hand(self, to: str, term: int, backoff: Backoff) -> None:
        target, key = self._state.members.get(to), self._keys.leader
        if target is None:
            raise UnavailableError(f"{to} isn't connected", field="to")
        try:
            await self._connection.txn(
                [mod_is(key, term), mod_is(self._keys.member(to), target.revision)],
                [put(key, schema.pack(key, target.life), target.lease)],
            )
        except CallFailedError as error:
            await backoff.wait(error)
            self._handing.set()

    async def resign(self) -> None:
        """End the lease, so that the others need not wait for its end."""
        if self._lease:
            await self._connection.revoke(self._lease)
