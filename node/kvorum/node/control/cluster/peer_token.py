"""Reloads the token with which a node authenticates to its peers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Final, NoReturn

from kvorum.core import limits
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    PermissionDeniedError,
    UnauthenticatedError,
)
from kvorum.core.parsing.values import parse_token
from kvorum.node.config import NodeConfig
from kvorum.node.control.auth import Authenticator, Caller, credentials
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.join import first_response
from kvorum.node.control.cluster.state import RedactedState
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.topology import ClusterMap
from kvorum.system import periodic
from kvorum.system.files import read_text
from kvorum.v1 import membership_pb2

_LOG: Final = logging.getLogger(__name__)

POLL_S: Final = 1.0


def token_reader(
    config: NodeConfig, cluster_path: Path | None, *, is_member: bool = True
) -> Callable[[], str] | None:
    """Return a function that reads the node's token from its file, or None if there is no file."""
    field = "host_token_file" if config.host_token_file and not is_member else "peer_token_file"
    if getattr(config, field):
        path = Path(getattr(config, field))
        return lambda: parse_token(_read(path, limits.SETTINGS_FILE_BYTES_MAX, field), field)
    read_file = cluster_reader(cluster_path)
    return None if read_file is None else lambda: read_file().peer_token


def cluster_reader(path: Path | None) -> Callable[[], ClusterFile] | None:
    """Return a function that reads the cluster file, or None if there is no file."""
    if path is None or not path.is_file():  # a pipe can be read only once
        return None
    parse = lru_cache(maxsize=1)(ClusterFile.parse)
    return lambda: parse(_read(path, limits.CLUSTER_FILE_CHARS_MAX, "cluster"))


def _read(path: Path, bytes_max: int, field: str) -> str:
    try:
        return read_text(path, bytes_max, field)
    except OSError as error:  # it may be gone, or the process out of descriptors
        raise InvalidArgumentError(f"cannot read {path}: {error.strerror}", field=field) from error


class TokenReloader:
    """Switches to the token that `read` returns, once the cluster accepts it.

    A member needs the peer token. A host or an edge takes that or the host token.
    """

    def __init__(
        self,
        read: Callable[[], str],
        authenticator: Authenticator,
        channels: PeerChannels,
        cluster_map: Callable[[], ClusterMap],
        *,
        is_member: bool,
    ) -> None:
        self._read = read
        self._authenticator = authenticator
        self._channels = channels
        self._cluster_map = cluster_map
        self._is_member = is_member
        self._is_listed = True  # whether the node's own copy of the tokens has had the one in use

    async def run(self) -> NoReturn:
        """Poll until cancelled."""
        logged = ""
        while True:
            await periodic.tick(POLL_S)
            try:
                problem = await self._switch(await asyncio.to_thread(self._read))
            except KvorumError as error:
                problem = str(error)
            if problem and problem != logged:
                _LOG.warning("keeping the current %s token: %s", self._role, problem)
            logged = problem

    @property
    def _role(self) -> str:
        return "peer" if self._authenticator.own_peer_token else "host"

    async def _switch(self, token: str) -> str:
        """Use `token` if it is new and valid; return the problem otherwise."""
        owner = self._authenticator.owner(token)
        if credentials(token)[0] == self._channels.metadata[0]:
            self._is_listed |= owner is not None
            has_expired = owner is None and self._is_listed
            return "it has expired; put the current one in this node's file" if has_expired else ""
        try:
            owner = owner or await self._owner_at_members(token)
        except (UnauthenticatedError, PermissionDeniedError):
            owner = None
        if owner is None or not (owner.is_peer or (owner.is_host and not self._is_member)):
            return f"the new one is not registered; run `kvorum token rotate {self._role}`"
        self._is_listed = self._authenticator.owner(token) is not None
        self._authenticator.own_peer_token = token if owner.is_peer else ""
        self._channels.metadata[:1] = credentials(token)
        if owner.is_host:  # its sessions end with the previous token
            self._channels.forget_sessions()
        _LOG.info("%s token reloaded", self._role)
        return ""

    async def _owner_at_members(self, token: str) -> Caller | None:
        """Look a token up in the control group's state.

        A node that missed a rotation cannot update its own copy of that with the previous token.
        """
        members = self._cluster_map().shard_members(0)  # the control group
        seeds = [self._channels.addresses.get(one.name, one.address) for one in members]
        request = membership_pb2.JoinRequest(context=request_context(b""), as_host=True)
        _, response = await first_response(self._channels, seeds, request, credentials(token))
        state = RedactedState.decode(response.host_state)
        current = Authenticator(state.bootstrap)
        current.update(state.credentials)
        return current.owner(token)
