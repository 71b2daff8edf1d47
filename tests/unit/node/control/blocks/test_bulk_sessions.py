"""BulkService: sessions are secret, belong to one tenant, and are renewed rather than doubled."""

from __future__ import annotations

import hashlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.core.errors import InvalidArgumentError, UnauthenticatedError
from kvorum.node.config import NodeConfig
from kvorum.node.control.blocks import bulk_sessions
from kvorum.node.control.blocks.bulk_sessions import SESSION_MS, BulkService
from kvorum.node.control.rpc.interceptor import Admission
from kvorum.node.ipc.data_settings import Endpoints
from kvorum.node.ipc.messages import OpenSession
from kvorum.node.runtime.clock import Clock
from kvorum.v1 import bulk_pb2, common_pb2
from tests.unit.node.fake_node import Time

BOTH = Endpoints(7_100, "/run/a.sock", tls=True)


class Rig:
    """A service with a settable caller and time, and the sessions sent to the data process."""

    def __init__(self, endpoints: Endpoints = BOTH) -> None:
        self.tenant = "red"
        self.time = Time()
        self.opened: list[OpenSession] = []

        async def apply(event: OpenSession) -> None:
            self.opened.append(event)

        node: Any = SimpleNamespace(
            authorizer=SimpleNamespace(
                tenant_or_node=lambda *_: self.tenant,
                authenticator=SimpleNamespace(
                    expires_ms=lambda _digest, _tenant, ms: ms, digest=lambda _: ""
                ),
            ),
            lifecycle=SimpleNamespace(answerer=common_pb2.Answerer),
            driver=SimpleNamespace(clock=Clock(self.time), apply=apply),
        )
        self._service = BulkService(node, "10.0.0.1", endpoints, Admission(NodeConfig(name="a")))

    async def hello(self, session: bytes = b"") -> bulk_pb2.BulkServiceHelloResponse:
        context: Any = SimpleNamespace(invocation_metadata=tuple)
        request = bulk_pb2.BulkServiceHelloRequest(session=session)
        return await self._service.Hello(request, context)


async def test_data_process_receives_only_the_digest_of_a_new_session() -> None:
    rig = Rig()
    first, second = await rig.hello(), await rig.hello()
    assert len(first.session) == 32
    assert first.session != second.session
    now_ms = rig.time.ns // 1_000_000
    assert rig.opened == [
        OpenSession(hashlib.sha256(one.session).digest(), "red", now_ms + SESSION_MS, "(unknown)")
        for one in (first, second)
    ]
    assert first.session_ttl_ms == SESSION_MS


async def test_hello_lists_the_unix_socket_before_tcp() -> None:
    answer = await Rig().hello()
    unix, tcp = answer.endpoints
    assert (unix.transport, unix.address) == (bulk_pb2.BULK_TRANSPORT_UNIX, "/run/a.sock")
    assert (tcp.transport, tcp.address, tcp.tls) == (
        bulk_pb2.BULK_TRANSPORT_TCP,
        "10.0.0.1:7100",
        True,
    )
    assert not unix.tls
    assert answer.boot_id == Path("/proc/sys/kernel/random/boot_id").read_text().strip()


async def test_without_a_bulk_plane_there_is_no_session() -> None:
    rig = Rig(Endpoints())
    answer = await rig.hello()
    assert (answer.session, list(answer.endpoints), rig.opened) == (b"", [], [])


async def test_a_session_is_renewed_while_it_lasts_and_replaced_afterwards() -> None:
    rig = Rig()
    session = (await rig.hello()).session
    rig.time.pass_ms(SESSION_MS - 1)
    assert (await rig.hello(session)).session == session
    assert rig.opened[1].digest == rig.opened[0].digest
    assert rig.opened[1].expires_ms == rig.opened[0].expires_ms + SESSION_MS - 1
    rig.time.pass_ms(SESSION_MS)
    assert (await rig.hello(session)).session != session


async def test_forged_or_malformed_session_is_not_accepted() -> None:
    rig = Rig()
    forged = b"x" * 32
    assert (await rig.hello(forged)).session != forged
    with pytest.raises(InvalidArgumentError) as caught:
        await rig.hello(b"short")
    assert (caught.value.field, caught.value.limit) == ("session", "32 bytes")


async def test_a_session_of_another_tenant_is_refused() -> None:
    rig = Rig()
    session = (await rig.hello()).session
    rig.tenant = "blue"
    with pytest.raises(UnauthenticatedError):
        await rig.hello(session)
    assert len(rig.opened) == 1


async def test_remembered_sessions_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Goal: a forgotten session is replaced by a new one, without an error for its owner."""
    monkeypatch.setattr(bulk_sessions, "RENEWED_MAX", 2)
    rig = Rig()
    first = (await rig.hello()).session
    kept = [(await rig.hello()).session for _ in range(2)]
    assert [(await rig.hello(one)).session for one in kept] == kept
    assert (await rig.hello(first)).session != first
