"""A minimal one-sided transport: a loopback server in the node that returns registered bytes."""

import socket
import socketserver
import struct
import threading

from kvorum.offload.transports import INTERFACE_VERSION, READ_BYTES_MAX, READ_RANGES_MAX

REQUEST = struct.Struct("<BQQ")


def after_read(region, data):
    """Return what the client's reader returns; tests replace this to inject faults."""
    del region
    return data


class Registration:
    def __init__(self, regions):
        class Handler(socketserver.StreamRequestHandler):
            disable_nagle_algorithm = True

            def handle(self):
                while (request := self.rfile.read(REQUEST.size)) and regions:
                    region, offset, size = REQUEST.unpack(request)
                    self.wfile.write(regions[region][offset : offset + size])

        self._regions = regions
        self._server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()
        self.connection_data = b"%d" % self._server.server_address[1]

    def close(self):
        self._regions.clear()
        self._server.shutdown()
        self._server.server_close()


class Reader:
    def __init__(self, port):
        self._socket = socket.create_connection(("127.0.0.1", port))
        self._buffer = memoryview(bytearray(READ_BYTES_MAX))

    def read(self, region, ranges, timeout_s):
        assert len(ranges) <= READ_RANGES_MAX
        self._socket.settimeout(timeout_s)
        at = 0
        for offset, size in ranges:
            self._socket.sendall(REQUEST.pack(region, offset, size))
            end = at + size
            while at < end:
                if not (count := self._socket.recv_into(self._buffer[at:end])):
                    raise ConnectionError("the node closed the connection")
                at += count
        return after_read(region, self._buffer[:at])

    def close(self):
        self._socket.close()


class TinyTransport:
    interface_version = INTERFACE_VERSION

    def register(self, regions, *, loopback):
        assert loopback
        return Registration(list(regions))

    def connect(self, connection_data, *, loopback):
        assert loopback
        return Reader(int(connection_data))
