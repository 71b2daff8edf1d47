"""Finds the members of a host or an edge without a lease: at new addresses, or of a new cluster."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.node.control.auth import Authenticator, credentials
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.group import CONTROL_SHARD
from kvorum.node.control.cluster.join import first_response, redacted_state
from kvorum.node.control.cluster.state import RedactedState
from kvorum.node.nonvoting.follower import ControlFollower
from kvorum.system import periodic
from kvorum.v1 import membership_pb2

SEARCH_S: Final = 2.0


class SuccessorSearch:
    """Looks for another cluster than `own`, at its control group's addresses and at the seeds.

    Joining one empties the node's drives. So the node must be refused or have a new token, its own
    cluster must not renew its lease, and most of the other's control group must accept it.

    It also takes a newer map of its own cluster from the seeds. If the whole control group has
    moved, no member at a known address is left to send that.
    """

    def __init__(
        self,
        own: RedactedState,
        control: ControlFollower,
        channels: PeerChannels,
        authenticator: Authenticator,
    ) -> None:
        self._own = own
        self._control = control
        self._channels = channels
        self._authenticator = authenticator

    async def run(
        self, read_token: Callable[[], str], read_seeds: Callable[[], Sequence[str]]
    ) -> RedactedState:
        """Return that cluster's state, whenever there is one."""
        while True:
            await periodic.tick(SEARCH_S)
            if self._is_granted():
                continue
            with contextlib.suppress(KvorumError):  # a file is being replaced
                token = await asyncio.to_thread(read_token)
                seeds = await asyncio.to_thread(read_seeds)
                await self._refresh_map(token, seeds)
                if self._control.refusal or self._authenticator.owner(token) is None:
                    found = await self._search(token, seeds)
                    if found is not None and not self._is_granted():
                        return found

    def _is_granted(self) -> bool:
        return self._control.refusals.is_granted(self._control.group)

    async def _refresh_map(self, token: str, seeds: Sequence[str]) -> None:
        for state in await self._states(token, seeds):
            if state.identity == self._own.identity:
                await self._control.adopt_if_newer(state.map)

    async def _search(self, token: str, seeds: Sequence[str]) -> RedactedState | None:
        known = [member.address for member in self._control.group]
        states = await self._states(token, {*seeds, *known})
        others = {state.identity: state for state in states if self._is_other(state)}
        for identity, state in others.items():
            group = [member.address for member in state.map.shard_members(CONTROL_SHARD)]
            votes = sum(one.identity == identity for one in await self._states(token, group))
            if 2 * votes > len(group):
                return state
        return None

    def _is_other(self, state: RedactedState) -> bool:
        if state.bootstrap.digest() != self._own.bootstrap.digest():
            return True
        # A member with a new disk does not know the incarnation yet.
        return state.incarnation not in (0, self._own.incarnation)

    async def _states(self, token: str, addresses: Iterable[str]) -> list[RedactedState]:
        """Return the states of the members that accept the token."""
        request = membership_pb2.JoinRequest(context=request_context(b""), as_host=True)
        metadata = credentials(token)

        async def fetch(address: str) -> RedactedState | None:
            try:
                _, response = await first_response(self._channels, [address], request, metadata)
                return redacted_state(response, None, token)
            except KvorumError:
                return None

        return [state for state in await asyncio.gather(*map(fetch, addresses)) if state]
