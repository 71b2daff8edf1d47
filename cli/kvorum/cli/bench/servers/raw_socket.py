"""The server of the raw socket baseline, with a thread and a buffer per connection.

    python -m kvorum.cli.bench.servers.raw_socket UNIX_PATH READY_FILE

It writes its TCP port to the ready file.
"""

from __future__ import annotations

import socket
import sys
import threading
from pathlib import Path
from typing import Final

from kvorum.cli.bench.clients import raw_socket as protocol
from kvorum.cli.bench.results import SOURCE_BYTES
from kvorum.cli.local.ports import LOOPBACK
from kvorum.core.checksum import crc32c

_CONNECTIONS_MAX: Final = 8


class Connection:
    """One client connection with its pre-faulted buffer."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._buffer = memoryview(bytearray(b"\1") * SOURCE_BYTES)
        self._checksums: dict[int, memoryview] = {}

    def serve(self) -> None:
        """Serve requests until the client disconnects."""
        head = memoryview(bytearray(protocol.REQUEST.size))
        with self._connection:
            while protocol.receive(self._connection, head):
                operation, count, offset, size = protocol.REQUEST.unpack(head)
                data = self._buffer[offset : offset + count * size]
                if operation == protocol.LOOK:
                    self._connection.sendall(protocol.DONE)
                elif operation in (protocol.PUT, protocol.PUT_CHECKED):
                    self._put(data, offset, size, checked=operation == protocol.PUT_CHECKED)
                else:
                    self._get(data, offset, checked=operation == protocol.GET_CHECKED)

    def _put(self, data: memoryview, offset: int, size: int, *, checked: bool) -> None:
        answer = protocol.DONE
        if checked:
            checksums = memoryview(bytearray(4 * (data.nbytes // size))).cast("I")
            protocol.receive(self._connection, checksums.cast("B"))
            protocol.receive(self._connection, data)
            for at, wanted in enumerate(checksums):
                if crc32c(data[at * size : (at + 1) * size]) != wanted:
                    answer = protocol.CORRUPT
            self._checksums[offset] = checksums.cast("B")
        else:
            protocol.receive(self._connection, data)
        self._connection.sendall(answer)

    def _get(self, data: memoryview, offset: int, *, checked: bool) -> None:
        protocol.send(self._connection, [self._checksums[offset], data] if checked else [data])


def _accept(listener: socket.socket) -> None:
    while True:
        connection, _ = listener.accept()
        if connection.family == socket.AF_INET:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        threading.Thread(target=Connection(connection).serve, daemon=True).start()


def main(unix_path: str, ready: str) -> None:
    """Serve until killed."""
    unix = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    unix.bind(unix_path)
    unix.listen(_CONNECTIONS_MAX)
    tcp = socket.create_server((LOOPBACK, 0), backlog=_CONNECTIONS_MAX)
    threading.Thread(target=_accept, args=(unix,), daemon=True).start()
    Path(ready).write_text(f"{tcp.getsockname()[1]}\n")
    _accept(tcp)


if __name__ == "__main__":
    main(*sys.argv[1:])
