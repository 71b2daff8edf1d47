"""Reloads the token with which a node authenticates to its peers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Final, NoReturn

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, KvorumError
from kvorum.core.parsing.documents import read_text
from kvorum.core.parsing.values import parse_token
from kvorum.node.auth import Authenticator, credentials
from kvorum.node.cluster.channels import PeerChannels
from kvorum.node.config import NodeConfig
from kvorum.placement import ClusterFile

_LOG: Final = logging.getLogger(__name__)

POLL_S: Final = 1.0


def token_reader(config: NodeConfig, cluster_path: Path | None) -> Callable[[], str] | None:
    """Return a function that reads the peer token from its file, or None if there is no file."""
    if config.peer_token_file:
        path, field = Path(config.peer_token_file), "peer_token_file"
        return lambda: parse_token(_read(path, limits.SETTINGS_FILE_BYTES_MAX, field), field)
    if cluster_path is None or not cluster_path.is_file():  # a pipe can be read only once
        return None
    parse = lru_cache(maxsize=1)(ClusterFile.parse)
    return lambda: parse(_read(cluster_path, limits.CLUSTER_FILE_CHARS_MAX, "cluster")).peer_token


def _read(path: Path, bytes_max: int, field: str) -> str:
    try:
        return read_text(path, bytes_max, field)
    except OSError as error:  # it may be gone, or the process out of descriptors
        raise InvalidArgumentError(f"cannot read {path}: {error.strerror}", field=field) from error


class PeerTokenReloader:
    """Switches to the token that `read` returns, once the cluster accepts it."""

    def __init__(
        self, read: Callable[[], str], authenticator: Authenticator, channels: PeerChannels
    ) -> None:
        self._read = read
        self._authenticator = authenticator
        self._channels = channels

    async def run(self) -> NoReturn:
        """Poll until cancelled."""
        logged = ""
        while True:
            await asyncio.sleep(POLL_S)
            try:
                problem = self._switch(await asyncio.to_thread(self._read))
            except KvorumError as error:
                problem = str(error)
            if problem and problem != logged:
                _LOG.warning("keeping the current peer token: %s", problem)
            logged = problem

    def _switch(self, token: str) -> str:
        """Use `token` if it is new and valid; return the problem otherwise."""
        if token != self._authenticator.own_peer_token:
            if not self._authenticator.is_peer_token(token):
                return "the new one is not registered; run `kvorum token rotate peer`"
            self._authenticator.own_peer_token = token
            self._channels.metadata[:1] = credentials(token)
            _LOG.info("peer token reloaded")
        if self._authenticator.is_own_token_revoked:
            return "it has expired; put the current one in this node's file"
        return ""
