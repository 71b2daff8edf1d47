"""Which failures of TLS are refusals. Method: real handshakes with a gRPC server on loopback."""

import asyncio
import contextlib

import grpc
import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.control.cluster.peer import rpc_errors
from kvorum.node.nonvoting.refusals import refusal_of
from kvorum.placement.topology import Member
from kvorum.system.channels import open_channel
from kvorum.system.tls_files import TlsFiles
from kvorum.tools.authority import Authority

CLOSED = UnavailableError("a0: Socket closed")


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """Return the files of a node, with the certificate of one CA and the bundle of another."""
    directory = tmp_path_factory.mktemp("pki")
    for name in ("own", "other"):
        authority = Authority(directory / name)
        authority.create(name)
        authority.issue_node("node", ["127.0.0.1"], 3_600)

    def of(issuer, trusted):
        paths = {"cert": "nodes/node.pem", "key": "nodes/node.key"}
        paths = {kind: directory / issuer / path for kind, path in paths.items()}
        return TlsFiles({**paths, "ca": directory / trusted / "ca.pem"})

    return of


@contextlib.asynccontextmanager
async def running_member(tls):
    server, material = grpc.aio.server(), tls.loaded
    credentials = grpc.ssl_server_credentials([(material.key, material.cert)], material.ca, True)
    port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    try:
        yield Member("a0", "a", 0, f"127.0.0.1:{port}")
    finally:
        await server.stop(0)


@pytest.mark.parametrize(
    ("issuer", "trusted", "reason"),
    [("other", "own", "they reject its certificate"), ("own", "other", "do not verify")],
)
async def test_a_certificate_of_another_ca_is_a_refusal(files, issuer, trusted, reason):
    tls = files(issuer, trusted)
    async with (
        running_member(files("own", "own")) as member,
        open_channel(member.address, tls, [("grpc.enable_http_proxy", 0)]) as channel,
    ):
        with pytest.raises(UnavailableError) as caught, rpc_errors(member.name):
            await channel.unary_unary("/service/method")(b"", timeout=30)
        assert reason in await refusal_of(caught.value, member, tls)


async def test_a_member_that_has_restarted_or_is_down_refuses_nothing(files):
    tls = files("own", "own")
    async with running_member(tls) as member:
        assert not await refusal_of(CLOSED, member, tls)
    assert not await refusal_of(CLOSED, member, tls)


async def test_a_proxy_without_a_backend_refuses_nothing(files):
    accepted = []

    def close(_reader, writer):
        accepted.append(writer)
        writer.close()

    async with await asyncio.start_server(close, "127.0.0.1") as proxy:
        member = Member("a0", "a", 0, f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        assert not await refusal_of(CLOSED, member, files("own", "own"))
    assert accepted
