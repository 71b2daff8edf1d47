"""Entry point of a node's control process: creates the clock and incarnation, handles signals."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable
from typing import Final

from kvorum.node import runtime
from kvorum.node.clock import Clock
from kvorum.node.config import NodeConfig
from kvorum.node.server import Node
from kvorum.placement import ClusterFile

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


def run(
    config: NodeConfig, cluster_file_text: str, *, ready: Callable[[str, str], None] | None = None
) -> None:
    """Serve until SIGTERM or SIGINT, then drain and exit. A second signal skips the drain.

    SIGHUP reloads the certificates.

    Args:
        config: the node's settings.
        cluster_file_text: contents of the cluster file.
        ready: called with the node's name and address once it is serving.

    Raises:
        InvalidArgumentError: a setting or the cluster file is invalid.
        UnavailableError: the listen address cannot be bound.
    """
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # startup reads the files anyway
    cluster = ClusterFile.parse(cluster_file_text)
    runtime.tune_malloc()
    runtime.run(_serve(config, cluster, ready))


def new_incarnation(unix_ns: int) -> int:
    """Return an incarnation number derived from the time, with about 1 ms resolution."""
    return unix_ns >> 20


async def _serve(
    config: NodeConfig, cluster: ClusterFile, ready: Callable[[str, str], None] | None
) -> None:
    node = Node(
        config, cluster, Clock(time.time_ns, time.monotonic_ns), new_incarnation(time.time_ns())
    )
    loop = asyncio.get_running_loop()
    for number in _SIGNALS:
        loop.add_signal_handler(number, node.shut_down)
    loop.add_signal_handler(signal.SIGHUP, node.reload)
    try:
        await node.serve(ready)
    finally:
        for number in _SIGNALS:
            loop.remove_signal_handler(number)
