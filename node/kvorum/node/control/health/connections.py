"""Keeps clients from using up a node's file descriptors or memory.

gRPC refuses every connection beyond its limit, including those of operators and peers. The node
therefore closes idle client connections before that limit is reached. Clients reconnect on demand.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections.abc import Collection, Iterator
from typing import Final

from kvorum.node.config import NodeConfig
from kvorum.node.control.memory_budget import limits_of
from kvorum.node.control.rpc.local_callers import peer_address
from kvorum.node.runtime.process import descriptor_limit

DESCRIPTORS: Final = "/proc/self/fd"
KEPT_SHARE: Final = 0.75
"""The share of `connections_max` beyond which connections are closed."""
_PER_CLIENT: Final = 4
"""A client has three connections, and `KEPT_SHARE` of these remain."""
_IDLE_MS: Final = struct.Struct("52xI")  # tcpi_last_data_recv of struct tcp_info


def connections_max(config: NodeConfig) -> int:
    """Return the limit on incoming gRPC connections."""
    return int(min(descriptor_limit() // 2, limits_of(config).clients * _PER_CLIENT))


def close_idle(port: int, keep: int, protected: Collection[str]) -> int:
    """Close the longest idle connections to `port` beyond `keep`, and return their number.

    `protected` has the peer names of gRPC, such as "ipv4:10.0.0.1:5000", to leave open.
    """
    spared = {peer_address(name) for name in protected}
    found = [(idle_ms, peer) for _, peer, idle_ms in _connections(port)]
    candidates = sorted((one for one in found if one[1] not in spared), reverse=True)
    closing = {peer for _, peer in candidates[: max(len(found) - keep, 0)]}
    for connection, peer, _ in _connections(port) if closing else ():
        if peer in closing:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)  # gRPC then closes its descriptor
    return len(closing)


def _connections(port: int) -> Iterator[tuple[socket.socket, tuple[str, int], int]]:
    """Yield a duplicate of each accepted connection, its peer and its idle time in ms."""
    for name in os.listdir(DESCRIPTORS):  # noqa: PTH208  # paths would cost more than the check
        with contextlib.suppress(OSError):  # closed meanwhile, or not connected
            if not os.readlink(f"{DESCRIPTORS}/{name}").startswith("socket:"):  # noqa: PTH115  # likewise
                continue
            with socket.socket(fileno=os.dup(int(name))) as one:
                if one.family in (socket.AF_INET, socket.AF_INET6) and one.getsockname()[1] == port:
                    host, peer_port = one.getpeername()[:2]
                    info = one.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _IDLE_MS.size)
                    peer = host.removeprefix("::ffff:"), peer_port
                    yield one, peer, _IDLE_MS.unpack(info)[0]
