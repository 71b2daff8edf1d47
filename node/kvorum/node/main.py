"""Entry point of a node's control process: creates the clock and incarnation, handles signals."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Final

from kvorum.core.config.setting_scopes import role_warnings
from kvorum.core.errors import KvorumError
from kvorum.node.config import AWAIT_READINESS_VARIABLE, SUPERVISED_VARIABLE, NodeConfig
from kvorum.node.control.cluster import join
from kvorum.node.control.cluster.incarnation import (
    load_incarnation,
    new_incarnation,
    save_incarnation,
)
from kvorum.node.control.cluster.peer_token import cluster_reader, token_reader
from kvorum.node.control.memory_budget import check_memory_limit, wait_for_memory
from kvorum.node.edge.server import EdgeNode
from kvorum.node.host.server import HostNode
from kvorum.node.member.server import Node
from kvorum.node.nonvoting.server import NonVotingNode
from kvorum.node.runtime import process
from kvorum.node.runtime.clock import Clock
from kvorum.placement.cluster_file import ClusterFile
from kvorum.system import forks, native_module  # noqa: F401  # disables the fork handlers of gRPC

_LOG: Final = logging.getLogger(__name__)

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_RESTARTS_MAX: Final = 3
"""Restarts with a later incarnation. Members may remember different earlier runs."""


def run(
    config: NodeConfig,
    cluster_file_text: str | None,
    *,
    ready: Callable[[str, str], None] | None = None,
    cluster_path: Path | None = None,
    edge: bool = False,
    host: bool = False,
) -> str:
    """Serve until SIGTERM or SIGINT, then drain and exit. A second signal skips the drain.

    SIGHUP reloads the certificates.

    Args:
        config: the node's settings.
        cluster_file_text: contents of the cluster file; None for a node that joins through
            `config.join`, or has done so before.
        ready: called with the node's name and address once it is serving.
        cluster_path: the cluster file, from which a rotated peer token is reloaded. A host or an
            edge also finds the members of a rebuilt cluster there.
        edge: run an edge node instead of a member.
        host: run a host node instead of a member.

    Returns:
        What the stop has lost that the node should have saved; empty if nothing.

    Raises:
        InvalidArgumentError: a setting or the cluster file is invalid.
        UnavailableError: the listen address cannot be bound, no seed responds, or the memory
            for the arena does not become available.
    """
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until the node exists; startup reads the files
    cluster = None if cluster_file_text is None else ClusterFile.parse(cluster_file_text)
    check_memory_limit(config)
    native_module.log_if_unused()
    process.tune_malloc()
    process.freeze_gc()
    announce = None if ready is None else cache(ready)  # only once, also if it starts again
    read_token = token_reader(config, cluster_path, is_member=not (edge or host))
    if edge or host:
        kind = HostNode if host else EdgeNode
        kind.member(config)  # rejects bad settings before it waits for a seed
        _warn_of_ignored_settings(config, kind.kind)
        read_file = cluster_reader(cluster_path)
        serving = _serve_non_voting(kind, config, cluster, announce, read_token, read_file)
    else:
        _warn_of_ignored_settings(config, "member")
        serving = _serve(config, cluster, announce, read_token)
    return process.run(serving)


def _warn_of_ignored_settings(config: NodeConfig, role: str) -> None:
    for warning in role_warnings(config, role):
        _LOG.warning("%s", warning)


def _clock() -> Clock:
    return Clock(time.time_ns, time.monotonic_ns)


async def _serve(
    config: NodeConfig,
    cluster: ClusterFile | None,
    announce: Callable[[str, str], None] | None,
    read_token: Callable[[], str] | None,
) -> str:
    _exit_on_sigterm()
    token = read_token() if read_token and config.peer_token_file else None
    incarnation = new_incarnation(time.time_ns(), load_incarnation(config.state_folder))
    cluster = await join.prepare(config, cluster, token, incarnation)
    restarts = 0
    while True:
        await wait_for_memory(config)
        member = Node(config, cluster, _clock(), incarnation, read_peer_token=read_token)
        save_incarnation(config.state_folder, incarnation)
        member.stops_if_stale = restarts < _RESTARTS_MAX
        if announce is not None and os.environ.get(AWAIT_READINESS_VARIABLE):
            member.health.on_ready = partial(announce, config.name, member.address)
            await _serve_once(member, None)
        else:
            await _serve_once(member, announce)
        if not member.restart_after:
            return member.unsaved
        restarts += 1
        _LOG.warning("restarting, because an earlier run had incarnation %d", member.restart_after)
        incarnation = new_incarnation(time.time_ns(), member.restart_after)
        del member  # it may refer to its arena
        _exit_on_sigterm()


async def _serve_non_voting(
    kind: type[NonVotingNode],
    config: NodeConfig,
    cluster: ClusterFile | None,
    ready: Callable[[str, str], None] | None,
    read_token: Callable[[], str] | None,
    read_file: Callable[[], ClusterFile] | None,
) -> str:
    def current_file() -> ClusterFile | None:
        with contextlib.suppress(KvorumError):  # a node with a host token does not need it
            return cluster if read_file is None else read_file()
        return cluster

    def current_token() -> str:
        if read_token is not None:
            return read_token()
        return "" if cluster is None else cluster.peer_token

    def current_seeds() -> Sequence[str]:
        return join.seeds_of(config, current_file())

    incarnation, successor = 0, None
    if cluster is not None and config.host_token_file:
        _LOG.warning("the cluster file has all secrets: remove it from this node, and use --join")
    while True:
        _exit_on_sigterm()
        state = successor or await join.discover(config, current_file(), current_token)
        token = current_token()
        await wait_for_memory(config)
        if kind is HostNode:  # an edge has no state
            incarnation = max(incarnation, load_incarnation(config.state_folder))
        incarnation = new_incarnation(time.time_ns(), incarnation)
        node = kind(
            config,
            state,
            _clock(),
            incarnation,
            token=token,
            read_token=read_token,
            read_seeds=current_seeds,
        )
        await _serve_once(node, ready)
        if not node.restart_reason:
            return node.unsaved
        _LOG.warning("restarting, because %s", node.restart_reason)
        successor = node.successor
        del node  # it may refer to its arena


def _exit_on_sigterm() -> None:
    # Joining can take minutes, and a container's first process ignores a signal without a handler.
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, sys.exit)


async def _serve_once(node: Node | NonVotingNode, ready: Callable[[str, str], None] | None) -> None:
    loop = asyncio.get_running_loop()
    shut_down = cache(node.shut_down) if os.environ.get(SUPERVISED_VARIABLE) else node.shut_down
    for number in _SIGNALS:
        loop.add_signal_handler(number, shut_down)
    loop.add_signal_handler(signal.SIGHUP, node.reload)

    try:
        await node.serve(ready)
    finally:
        for number in _SIGNALS:
            loop.remove_signal_handler(number)
