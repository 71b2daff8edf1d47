"""The server of the raw socket baseline, with a thread and a buffer per connection.

    python -m kvorum.tools.bench.servers.raw_socket UNIX_PATH READY_FILE [CA CERT KEY]

It writes its TCP port to the ready file.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import select
import socket
import sys
import threading
from collections.abc import Mapping
from pathlib import Path

from kvorum.system.memory import memfd
from kvorum.tools.bench.clients import raw_socket as protocol
from kvorum.tools.bench.results import CLIENTS_MAX, PROMPT_BYTES_MAX
from kvorum.tools.bench.stream import HOST, Stream


def serve(connection: socket.socket, tls: Mapping[str, str], file: int) -> None:
    """Serve requests from a memory `file` until the client disconnects, and then close both."""
    head = memoryview(bytearray(protocol.REQUEST.size))
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        stack.callback(os.close, file)
        stream = stack.enter_context(contextlib.closing(Stream(connection, tls, is_server=True)))
        buffer = memoryview(mmap.mmap(file, 0))
        while True:
            stream.receive((head,))
            operation, stream.polls, offset, size = protocol.REQUEST.unpack(head)
            if operation == protocol.PUT:
                stream.receive((buffer[offset : offset + size],))
            if operation != protocol.GET:
                stream.send((protocol.DONE,))
            elif tls:
                stream.send((protocol.DONE, buffer[offset : offset + size]))
            else:
                connection.sendall(protocol.DONE, socket.MSG_MORE)
                _send_file(connection, file, offset, offset + size)


def new_file(size: int) -> int:
    """Return the descriptor of a memory file of `size` bytes."""
    file = memfd.create("kvorum-bench")
    os.ftruncate(file, size)
    return file


def _send_file(connection: socket.socket, file: int, offset: int, end: int) -> None:
    while offset < end:
        try:
            offset += os.sendfile(connection.fileno(), file, offset, end - offset)
        except BlockingIOError:
            select.select((), (connection,), ())


def _accept(listener: socket.socket, tls: Mapping[str, str]) -> None:
    while True:
        connection = protocol.tune(listener.accept()[0])
        threading.Thread(
            target=serve, args=(connection, tls, new_file(PROMPT_BYTES_MAX)), daemon=True
        ).start()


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
