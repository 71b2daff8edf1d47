"""Contexts made from TLS files."""

import os
import select
import socket
import struct

import pytest
import trustme

from kvorum.system.tls_files import TlsMaterial


def test_wrapping_a_connection_that_was_reset_closes_it():
    context = TlsMaterial(ca=trustme.CA().cert_pem.bytes()).context()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        with listener.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    select.select([client], [], [], 10)
    descriptor, opened = client.fileno(), os.fstat(client.fileno()).st_ino
    with client, pytest.raises(ConnectionResetError) as caught:  # its traceback holds the socket
        context.wrap_socket(client, server_hostname="node")
    assert caught.tb is not None
    try:
        current = os.fstat(descriptor).st_ino  # another thread may have reused the number
    except OSError:
        current = None
    assert current != opened
