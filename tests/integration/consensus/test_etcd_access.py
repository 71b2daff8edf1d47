"""TLS and passwords, against a real etcd that requires them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
import trustme
from aetcd import rpc

from kvorum.consensus.etcd.connection import CallFailedError, EtcdConnection, get, put
from kvorum.consensus.etcd.settings import EtcdSettings
from kvorum.system.tls_files import TlsFiles, TlsMaterial
from tests.integration.consensus.etcd_server import EtcdServer
from tests.integration.consensus.groups import EtcdGroup
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow

PASSWORD = "correct horse"  # noqa: S105 - of this test


class TlsGroup(EtcdGroup):
    """Replicas whose etcd requires client certificates."""

    def __init__(self, folder: Path, *, jwt: bool = False) -> None:
        super().__init__(folder)
        self.authority = trustme.CA()
        issued = self.authority.issue_cert("127.0.0.1", "localhost")
        for name, blobs in (
            ("ca", [self.authority.cert_pem]),
            ("chain", issued.cert_chain_pems),
            ("key", [issued.private_key_pem]),
        ):
            (folder / f"{name}.pem").write_bytes(b"".join(blob.bytes() for blob in blobs))
        self.server = EtcdServer(
            folder,
            "--client-cert-auth",
            f"--trusted-ca-file={folder / 'ca.pem'}",
            f"--cert-file={folder / 'chain.pem'}",
            f"--key-file={folder / 'key.pem'}",
            f"--auth-token=jwt,priv-key={folder / 'key.pem'},sign-method=ES256"
            if jwt
            else "--auth-token=simple",
            "--auth-token-ttl=1",
            scheme="https",
        )

    def tls(self, issuer: trustme.CA | None = None) -> TlsMaterial:
        issued = (issuer or self.authority).issue_cert("n0.example.org")
        chain = b"".join(blob.bytes() for blob in issued.cert_chain_pems)
        return TlsMaterial(self.authority.cert_pem.bytes(), chain, issued.private_key_pem.bytes())

    def settings(self, **changes: Any) -> EtcdSettings:
        return EtcdSettings("c", "g", "n0", ("n0",), (self.server.endpoint,), **changes)

    async def demand_passwords(self) -> None:
        tls = self.tls()
        credentials = grpc.ssl_channel_credentials(tls.ca, tls.key, tls.cert)
        channel = grpc.aio.secure_channel(self.server.endpoint, credentials)
        stub = rpc.AuthStub(channel)
        await stub.UserAdd(rpc.AuthUserAddRequest(name="root", password=PASSWORD), timeout=5.0)
        await stub.UserGrantRole(
            rpc.AuthUserGrantRoleRequest(user="root", role="root"), timeout=5.0
        )
        await stub.AuthEnable(rpc.AuthEnableRequest(), timeout=5.0)
        await channel.close()


@pytest.fixture
async def group(tmp_path: Path, request) -> AsyncIterator[TlsGroup]:
    group = TlsGroup(tmp_path, jwt=getattr(request, "param", "") == "jwt")
    async with AsyncExitStack() as stack:
        stack.push_async_callback(group.close)
        await group.open()
        yield group


async def failure(settings: EtcdSettings) -> grpc.StatusCode:
    connection = EtcdConnection(settings)
    try:
        with pytest.raises(CallFailedError) as caught:
            await connection.read(get(b"key"))
    finally:
        await connection.close()
    return caught.value.code


async def test_replicas_work_over_mutual_tls(group: TlsGroup) -> None:
    await group.start(tls=group.tls())
    await group.write("a=1", "b=2")
    await eventually_async(lambda: all(len(each.values) == 2 for each in group.machines.values()))


async def test_connection_without_a_valid_certificate_fails(group: TlsGroup) -> None:
    stranger = trustme.CA()
    for tls in (
        TlsMaterial(group.authority.cert_pem.bytes()),
        group.tls(stranger),
        TlsMaterial(stranger.cert_pem.bytes(), group.tls().cert, group.tls().key),
        None,
    ):
        code = await failure(group.settings(tls=tls))
        assert code in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}


async def test_passwords_authenticate_and_are_never_logged(
    group: TlsGroup, caplog: pytest.LogCaptureFixture
) -> None:
    await group.demand_passwords()
    caplog.set_level(logging.DEBUG)
    access = {"tls": group.tls(), "username": "root", "password": PASSWORD}
    await group.start(**access)
    await group.write("a=1", "b=2")
    await eventually_async(lambda: all(len(each.values) == 2 for each in group.machines.values()))
    wrong = group.settings(**(access | {"password": "wrong horse"}))
    assert await failure(wrong) is grpc.StatusCode.INVALID_ARGUMENT
    missing = group.settings(tls=group.tls())
    assert await failure(missing) is grpc.StatusCode.PERMISSION_DENIED
    assert "horse" not in caplog.text
    assert "horse" not in repr(wrong)
    assert "PRIVATE KEY" not in repr(wrong)


async def test_expired_token_is_renewed(group: TlsGroup) -> None:
    await group.demand_passwords()
    access = {"tls": group.tls(), "username": "root", "password": PASSWORD}
    connection = EtcdConnection(group.settings(**access))
    await connection.read(get(b"key"))
    await asyncio.sleep(4.0)  # this etcd expires a token after one idle second
    found, _ = await connection.read(get(b"key"))
    assert [list(each) for each in found] == [[]]
    await connection.close()


@pytest.mark.parametrize("group", ["jwt"], indirect=True)
async def test_a_jwt_is_renewed_after_another_user_was_added(group: TlsGroup) -> None:
    await group.demand_passwords()
    connection = EtcdConnection(group.settings(tls=group.tls(), username="root", password=PASSWORD))
    await connection.read(get(b"key"))
    await rpc.AuthStub(connection._channel).UserAdd(
        rpc.AuthUserAddRequest(name="other", password=PASSWORD), metadata=connection._metadata()
    )
    assert (await connection.txn([], [put(b"key", b"value")])).succeeded
    await connection.close()


async def test_replaced_certificate_files_are_used(group: TlsGroup, tmp_path: Path) -> None:
    paths = {name: tmp_path / f"client-{name}" for name in ("ca", "cert", "key")}

    def write(tls: TlsMaterial) -> None:
        for path, pem in zip(paths.values(), (tls.ca, tls.cert, tls.key), strict=True):
            path.write_bytes(pem)

    write(group.tls(trustme.CA()))
    connection = EtcdConnection(group.settings(tls=TlsFiles(paths)))
    write(group.tls())
    assert (await connection.txn([], [put(b"key", b"value")])).succeeded
    await connection.close()


async def test_a_limited_read_is_in_key_order_without_a_sort(group: TlsGroup) -> None:
    """etcd applies the limit while it reads only if the request has no sort order."""
    connection = EtcdConnection(group.settings(tls=group.tls()))
    await connection.txn([], [put(key, b"") for key in (b"c", b"a", b"b")])
    read = get(b"a", b"z", limit=2)
    assert read.request_range.sort_order == rpc.RangeRequest.NONE
    (found,), _ = await connection.read(read)
    assert [one.key for one in found] == [b"a", b"b"]
    await connection.close()


async def test_a_watch_starts_at_a_revision_that_exists(group: TlsGroup, monkeypatch) -> None:
    """Newer etcd releases answer no progress request of a watch that starts in the future."""
    watch, ahead = EtcdConnection.watch, []

    async def checked(connection: EtcdConnection, begin: bytes, end: bytes, revision: int):
        ahead.append(revision - (await connection.read(get(b"key")))[1])
        return await watch(connection, begin, end, revision)

    monkeypatch.setattr(EtcdConnection, "watch", checked)
    await group.start(tls=group.tls())
    await group.write("a=1")
    assert max(ahead) <= 0
