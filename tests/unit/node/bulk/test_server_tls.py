"""The bulk plane over mutual TLS: the same frames, and a client certificate is required."""

from __future__ import annotations

import fcntl
import random
import socket
import ssl
import termios
import time
from pathlib import Path
from typing import Any

import pytest
import trustme

from kvorum.core.errors import ChecksumError, InvalidArgumentError
from kvorum.wire.frames.header import Opcode
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import MIB, TIMEOUT_S, Client, Rig, item, refused, running, wanted
from tests.unit.wire.packing import pack_frame

DATA = random.Random(12).randbytes(6 * MIB)


class Certificates:
    """An authority, a node's certificate and a client's."""

    def __init__(self, folder: Path) -> None:
        self.authority = trustme.CA()
        self.client = self.authority.issue_cert("client")
        node = self.authority.issue_cert("127.0.0.1")
        self.files = {name: str(folder / f"{name}.pem") for name in ("cert", "key", "ca")}
        node.cert_chain_pems[0].write_to_path(self.files["cert"])
        node.private_key_pem.write_to_path(self.files["key"])
        self.authority.cert_pem.write_to_path(self.files["ca"])

    def settings(self) -> dict[str, Any]:
        return {f"tls_{name}": path for name, path in self.files.items()}

    def connect(self, rig: Rig, certificate: trustme.LeafCert | None) -> Client:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.authority.configure_trust(context)
        if certificate is not None:
            certificate.configure_cert(context)
        host, _, port = rig.endpoints.tcp_address.rpartition(":")
        raw = socket.create_connection((host, int(port)), TIMEOUT_S)
        client = Client(context.wrap_socket(raw, server_hostname="127.0.0.1"))
        rig.clients.append(client)
        return client


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path)


async def test_blocks_round_trip_over_tls(certificates: Certificates) -> None:
    async with running(memory=32 * MIB, **certificates.settings()) as rig:
        assert rig.endpoints.tls
        client = await rig.call(certificates.connect, rig, certificates.client)
        await rig.call(client.open)
        items = [item(DATA[i * 50_000 : (i + 1) * 50_000]) for i in range(100)]
        results = await rig.call(client.put, *items, payload=DATA[:5_000_000])
        assert {result.outcome for result in results} == {1}
        got = await rig.call(client.get, *map(wanted, items))
        assert b"".join(data for _, data in got) == DATA[:5_000_000]
        wrong = await rig.call(client.put, item(DATA[:5_000_000]), payload=DATA[1:5_000_001])
        assert refused(wrong) == [ChecksumError]


@pytest.mark.parametrize("stranger", [False, True])
async def test_client_without_a_trusted_certificate_is_refused(
    certificates: Certificates, stranger: bool
) -> None:
    async with running(**certificates.settings()) as rig:
        other = trustme.CA().issue_cert("stranger") if stranger else None

        def attempt() -> None:
            client = certificates.connect(rig, other)
            client.open()

        with pytest.raises((ssl.SSLError, ConnectionError)):
            await rig.call(attempt)
        await eventually_async(lambda: rig.server.status()["connections"] == 0)


async def test_plaintext_on_a_tls_port_closes_the_connection(certificates: Certificates) -> None:
    async with running(**certificates.settings()) as rig:
        client = await rig.client(opened=False)
        with pytest.raises(ConnectionError):
            await rig.call(client.open)
        await eventually_async(lambda: rig.server.status()["connections"] == 0)


async def test_invalid_certificate_file_is_refused_at_startup(tmp_path: Path) -> None:
    path = tmp_path / "none.pem"
    path.write_text("nothing")
    files: dict[str, Any] = dict.fromkeys(("tls_cert", "tls_key", "tls_ca"), str(path))
    with pytest.raises(InvalidArgumentError) as caught:
        async with running(**files):
            pass
    assert caught.value.field == "bulk.tls_cert"


async def test_requests_in_the_tls_buffer_are_served_without_a_socket_event(certificates):
    """Method: all requests are sent before the node reads, and are more than it takes per turn."""
    async with running(**certificates.settings()) as rig:
        client = await rig.call(certificates.connect, rig, certificates.client)
        await rig.call(client.open)
        frames = [pack_frame(Opcode.PING, at, DATA[:64]) for at in range(300)]
        client.socket.sendall(b"".join(frames))
        while any(fcntl.ioctl(client.socket, termios.TIOCOUTQ, bytes(4))):
            time.sleep(0.001)  # blocks the node until the kernel has delivered everything
        replies = await rig.call(lambda: [client.receive() for _ in frames])
        assert [reply.header.request_id for reply in replies] == list(range(300))
