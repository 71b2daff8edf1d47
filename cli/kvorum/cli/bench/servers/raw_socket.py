"""The server of the raw socket baseline, with a thread and a buffer per connection.

    python -m kvorum.cli.bench.servers.raw_socket UNIX_PATH READY_FILE [CA CERT KEY]

It writes its TCP port to the ready file.
"""

from __future__ import annotations

import contextlib
import socket
import sys
import threading
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from kvorum.cli.bench.clients import raw_socket as protocol
from kvorum.cli.bench.results import CLIENTS_MAX, SOURCE_BYTES
from kvorum.cli.bench.stream import HOST, Stream


def serve(connection: socket.socket, tls: Mapping[str, str], buffer: memoryview) -> None:
    """Serve requests until the client disconnects."""
    head = memoryview(bytearray(protocol.REQUEST.size))
    with (
        contextlib.suppress(OSError),
        contextlib.closing(Stream(connection, tls, is_server=True)) as stream,
    ):
        while True:
            stream.receive((head,))
            operation, stream.polls, offset, size = protocol.REQUEST.unpack(head)
            if operation == protocol.GET:
                stream.send(
                    (
                        protocol.DONE,
                        buffer[offset : offset + size],
                    )
                )
                continue
            if operation == protocol.PUT:
                stream.receive((buffer[offset : offset + size],))
            stream.send((protocol.DONE,))


def _accept(listener: socket.socket, tls: Mapping[str, str]) -> None:
    while True:
        connection = protocol.tune(listener.accept()[0])
        buffer = np.empty(SOURCE_BYTES, np.uint8).data  # NumPy asks for huge pages
        threading.Thread(target=serve, args=(connection, tls, buffer), daemon=True).start()


def main(unix_path: str, ready: str, *tls: str) -> None:
    """Serve until killed."""
    files = dict(zip(("ca", "cert", "key"), tls, strict=False))
    unix = socket.create_server(unix_path, family=socket.AF_UNIX, backlog=CLIENTS_MAX)
    tcp = protocol.tune(socket.create_server((HOST, 0), backlog=CLIENTS_MAX))
    threading.Thread(target=_accept, args=(unix, files), daemon=True).start()
    Path(ready).write_text(f"{tcp.getsockname()[1]}\n")
    _accept(tcp, files)


if __name__ == "__main__":
    main(*sys.argv[1:])
