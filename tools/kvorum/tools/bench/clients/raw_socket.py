"""The limit for any system on a socket: the least work that stores and returns the bytes.

As with the other systems, the writer computes a CRC-32C per block and the reader verifies it. The
server only copies.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Mapping
from typing import Any, Final

from kvorum.tools.bench.clients.base import Buffers
from kvorum.tools.bench.clients.stream_client import Messages, StreamClient
from kvorum.tools.bench.results import MIB, Cell
from kvorum.tools.bench.stream import HEADER_BYTES, HOST, open_stream

REQUEST: Final = struct.Struct(f"<c?xxII{HEADER_BYTES - 12}x")
"""Operation, whether the server should busy-poll, and a range of its buffer: offset and size."""
PUT: Final = b"P"
GET: Final = b"G"
LOOK: Final = b"L"
DONE: Final = b"A" * HEADER_BYTES

_UNIX_SEND_BYTES: Final = 4 * MIB


def tune(connection: socket.socket) -> socket.socket:
    """Set the fastest options for loopback, and return the socket."""
    if connection.family == socket.AF_UNIX:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _UNIX_SEND_BYTES)
    else:
        # The host's default may be BBR, which paces packets. This must precede the handshake.
        with contextlib.suppress(AttributeError, OSError):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
    return connection


class SocketClient(StreamClient):
    """A connection to the server in `kvorum.tools.bench.servers.raw_socket`."""

    def encode(self, cell: Cell, slot: int) -> Messages:
        """Return the messages of a slot; a lookup is an empty round trip."""
        fields = (cell.clients == 1, slot * cell.call_bytes, cell.call_bytes)
        return Messages(
            put_marks=[REQUEST.pack(PUT, *fields), *[b""] * cell.count],
            put_response=DONE,
            get_request=REQUEST.pack(GET, *fields),
            get_marks=[DONE, *[b""] * cell.count],
            lookup_request=REQUEST.pack(LOOK, *fields),
            lookup_response=DONE,
        )


def connect(path: str, client: int, target: Mapping[str, Any], buffers: Buffers) -> SocketClient:  # noqa: ARG001  # common signature
    """Connect over TCP, TLS or a Unix socket."""
    connection = tune(socket.socket(socket.AF_UNIX if path == "unix" else socket.AF_INET))
    connection.connect(target["unix"] if path == "unix" else (HOST, target["port"]))
    return SocketClient(client, open_stream(target, connection))
