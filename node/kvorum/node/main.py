"""Entry point of a node's control process: creates the clock and incarnation, handles signals."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from kvorum.node import runtime
from kvorum.node.clock import Clock
from kvorum.node.cluster import join
from kvorum.node.cluster.peer_token import token_reader
from kvorum.node.config import AWAIT_READINESS_VARIABLE, NodeConfig
from kvorum.node.edge.server import EdgeNode, edge_member
from kvorum.node.memory_budget import check_memory_limit
from kvorum.node.server import Node
from kvorum.placement import ClusterFile

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


def run(
    config: NodeConfig,
    cluster_file_text: str | None,
    *,
    ready: Callable[[str, str], None] | None = None,
    cluster_path: Path | None = None,
    edge: bool = False,
) -> None:
    """Serve until SIGTERM or SIGINT, then drain and exit. A second signal skips the drain.

    SIGHUP reloads the certificates.

    Args:
        config: the node's settings.
        cluster_file_text: contents of the cluster file; None for a node that joins through
            `config.join`, or has done so before.
        ready: called with the node's name and address once it is serving.
        cluster_path: the cluster file, from which a rotated peer token is reloaded.
        edge: run an edge node instead of a member.

    Raises:
        InvalidArgumentError: a setting or the cluster file is invalid.
        UnavailableError: the listen address cannot be bound, or no seed responds.
    """
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until the node exists; startup reads the files
    cluster = None if cluster_file_text is None else ClusterFile.parse(cluster_file_text)
    check_memory_limit(config)
    runtime.tune_malloc()
    runtime.freeze_gc()
    runtime.run(_serve(config, cluster, ready, token_reader(config, cluster_path), edge=edge))


def new_incarnation(unix_ns: int) -> int:
    """Return an incarnation number derived from the time, with about 1 ms resolution."""
    return unix_ns >> 20


def _clock() -> Clock:
    return Clock(time.time_ns, time.monotonic_ns)


async def _serve(
    config: NodeConfig,
    cluster: ClusterFile | None,
    ready: Callable[[str, str], None] | None,
    read_token: Callable[[], str] | None,
    *,
    edge: bool,
) -> None:
    loop = asyncio.get_running_loop()
    # Joining can take minutes, and a container's first process ignores a signal without a handler.
    loop.add_signal_handler(signal.SIGTERM, sys.exit)
    incarnation = new_incarnation(time.time_ns())
    token = read_token() if read_token and config.peer_token_file else None
    node: Node | EdgeNode
    if edge:
        edge_member(config)  # rejects bad settings before it waits for a seed
        state = await join.discover(config, cluster, token)
        node = EdgeNode(config, state, _clock(), incarnation, read_peer_token=read_token)
    else:
        cluster = await join.prepare(config, cluster, token, incarnation)
        node = Node(config, cluster, _clock(), incarnation, read_peer_token=read_token)
        if ready is not None and os.environ.get(AWAIT_READINESS_VARIABLE):
            node.health.on_ready, ready = partial(ready, config.name, node.address), None
    for number in _SIGNALS:
        loop.add_signal_handler(number, node.shut_down)
    loop.add_signal_handler(signal.SIGHUP, node.reload)

    try:
        await node.serve(ready)
    finally:
        for number in _SIGNALS:
            loop.remove_signal_handler(number)
