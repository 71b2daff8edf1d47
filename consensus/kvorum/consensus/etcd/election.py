"""Leader election on etcd: the replica that wrote the leader key leads while its lease lives.

The term is that key's mod revision, so terms increase and are unique. Every write by a leader
compares the term, so safety does not depend on clocks. The lease only determines when others may
take over.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

import grpc

from kvorum.consensus.errors import IdentityError
from kvorum.consensus.etcd import schema
from kvorum.consensus.etcd.connection import (
    CallFailedError,
    EtcdConnection,
    mod_is,
    new_backoff,
    put,
    wait_to_retry,
)
from kvorum.consensus.etcd.requests import Proposer
from kvorum.consensus.etcd.schema import Keys
from kvorum.consensus.etcd.state import ReplicaState
from kvorum.core.errors import UnavailableError
from kvorum.core.pacing.backoff import Backoff

log = logging.getLogger(__name__)

_RENEWALS: Final = 3
"""Renewals per lease TTL."""


class Election:
    """Keeps this replica's lease alive and campaigns when the leader key is free."""

    def __init__(
        self, state: ReplicaState, keys: Keys, connection: EtcdConnection, proposer: Proposer
    ) -> None:
        self._state = state
        self._keys = keys
        self._connection = connection
        self._proposer = proposer
        self._own = keys.member(state.incarnation.node)
        self._lease = 0
        self._registered = 0
        self._was_registered = False
        self._changed = state.change_event()
        self._transfer_changed = state.change_event()
        self._loop = asyncio.get_running_loop()

    async def run(self) -> None:
        """Renew the lease and campaign until cancelled.

        Raises:
            IdentityError: another process is running under this replica's name.
        """
        state, backoff = self._state, new_backoff(self._state.settings)
        renewal_s = state.settings.lease_s / _RENEWALS
        while True:
            self._changed.clear()
            try:
                await self._keep_alive(renewal_s)
                await self._campaign()
            except CallFailedError as error:
                state.check_leader()
                await wait_to_retry(backoff, self._state.settings.group, error)
            else:
                backoff.reset()
                state.check_leader()
                await self._sleep(max(0.0, state.renewed_s + renewal_s - self._loop.time()))

    async def _sleep(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._changed.wait()
        except TimeoutError:
            return

    async def _keep_alive(self, renewal_s: float) -> None:
        """Grant or renew the lease as needed, and register this replica's member key.

        `renewed_s` is taken before the call, so it is never later than the start of etcd's TTL.
        """
        state, started_s = self._state, self._loop.time()
        if not self._lease:
            self._lease = await self._connection.grant(state.settings.lease_s)
            self._registered = 0
            state.renewed_s = started_s
        elif started_s - state.renewed_s >= renewal_s:
            if await self._connection.keep_alive(self._lease):
                state.renewed_s = started_s
            else:
                self._lease = self._registered = 0
                raise CallFailedError(grpc.StatusCode.NOT_FOUND, "the lease has expired")
        own = state.members.get(state.incarnation.node)
        if self._registered and own is not None and own.revision > self._registered:
            self._check_own(own.incarnation)
            self._registered = own.revision  # written by an attempt whose response was lost
        if not self._registered and state.synced:
            await self._register(0 if own is None else own.revision)

    def _check_own(self, incarnation: schema.ReplicaIncarnation) -> None:
        if incarnation != self._state.incarnation:
            raise IdentityError(
                f"another process is running as {incarnation.node}", field="consensus.node"
            )

    async def _register(self, seen: int) -> None:
        """Write the member key, replacing an earlier incarnation's but never a later one's."""
        own = self._state.members.get(self._state.incarnation.node)
        if self._was_registered and own is not None:
            self._check_own(own.incarnation)
        response = await self._connection.txn(
            [mod_is(self._own, seen)],
            [put(self._own, schema.pack(self._own, self._state.incarnation), self._lease)],
        )
        if response.succeeded:
            self._registered = response.header.revision
            self._was_registered = True

    async def _campaign(self) -> None:
        """Take the leader key if it is free or held by an earlier incarnation of this replica."""
        state, key = self._state, self._keys.leader
        leader_key = state.leader_key
        is_free = leader_key is None or (
            leader_key.incarnation.node == state.incarnation.node
            and leader_key.incarnation != state.incarnation
        )
        if state.synced and self._registered and is_free and not state.stopped:
            await self._connection.txn(
                [mod_is(key, state.term), mod_is(self._own, self._registered)],
                [put(key, schema.pack(key, state.incarnation), self._lease)],
            )

    async def transfer(self, to: str) -> None:
        """Transfer the leader key to another replica. The caller sets the timeout.

        Raises:
            NotLeaderError: this replica is not the leader, or a third replica took over.
            UnavailableError: `to` is not registered in etcd.
        """
        state, term, backoff = self._state, self._state.term, new_backoff(self._state.settings)
        state.transferring_to = to
        try:
            while state.term == term:
                self._transfer_changed.clear()
                if not state.is_leader:
                    raise state.not_leader()
                if self._proposer.is_empty:
                    await self._try_transfer(to, term, backoff)
                if state.term == term:
                    await self._transfer_changed.wait()
        finally:
            state.transferring_to = None
        if state.leader != to:
            raise state.not_leader("another replica became the leader")

    async def _try_transfer(self, to: str, term: int, backoff: Backoff) -> None:
        target, key = self._state.members.get(to), self._keys.leader
        if target is None:
            raise UnavailableError(f"transfer target {to} is not connected", field="to")
        try:
            await self._connection.txn(
                [mod_is(key, term), mod_is(self._keys.member(to), target.revision)],
                [put(key, schema.pack(key, target.incarnation), target.lease)],
            )
        except CallFailedError as error:
            await wait_to_retry(backoff, self._state.settings.group, error)
            self._transfer_changed.set()

    async def resign(self) -> None:
        """Revoke the lease, so that the other replicas need not wait for it to expire."""
        if self._lease:
            await self._connection.revoke(self._lease)
