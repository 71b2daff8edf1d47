"""Three replicas over real sockets and real files."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
import trustme

from kvorum.consensus.embedded.backend import RunningConsensus, start
from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.embedded.transport.grpc_streams import (
    OPTIONS,
    SERVER_OPTIONS,
    PeerConfig,
    RaftService,
)
from kvorum.consensus.errors import DiskFailedError
from kvorum.core.errors import InvalidArgumentError, KvorumError, NotLeaderError
from kvorum.v1 import raft_pb2_grpc
from tests.integration.support.settling import eventually_async
from tests.unit.consensus.embedded.world import Kv

TOKEN = "a token of the peers"  # noqa: S105 - of this test
NAMES = ("n0", "n1", "n2")
FAST = {
    "tick_s": 0.01,
    "heartbeat_s": 0.05,
    "election_min_s": 0.2,
    "election_max_s": 0.4,
    "quorum_silence_s": 0.3,
}


@dataclass
class LocalGroup:
    """Three replicas of one group, each with a server of its own."""

    path: Path
    tls: bool = False
    authority: trustme.CA = field(default_factory=trustme.CA)
    servers: dict[str, grpc.aio.Server] = field(default_factory=dict)
    services: dict[str, RaftService] = field(default_factory=dict)
    addresses: dict[str, str] = field(default_factory=dict)
    replicas: dict[str, RunningConsensus] = field(default_factory=dict)
    machines: dict[str, Kv] = field(default_factory=dict)

    async def serve(self) -> None:
        for name in NAMES:
            server = grpc.aio.server(options=SERVER_OPTIONS)
            service = self.services[name] = RaftService(None if self.tls else TOKEN)
            raft_pb2_grpc.add_RaftServiceServicer_to_server(service, server)
            if self.tls:
                port = server.add_secure_port("127.0.0.1:0", self.server_credentials(name))
            else:
                port = server.add_insecure_port("127.0.0.1:0")
            self.addresses[name] = f"127.0.0.1:{port}"
            await server.start()
            self.servers[name] = server

    def server_credentials(self, name: str) -> grpc.ServerCredentials:
        issued = self.authority.issue_cert(name)
        chain = b"".join(blob.bytes() for blob in issued.cert_chain_pems)
        return grpc.ssl_server_credentials(
            [(issued.private_key_pem.bytes(), chain)],
            self.authority.cert_pem.bytes(),
            require_client_auth=True,
        )

    def credentials(self, name: str, issuer: trustme.CA | None = None) -> grpc.ChannelCredentials:
        issued = (issuer or self.authority).issue_cert(name)
        return grpc.ssl_channel_credentials(
            self.authority.cert_pem.bytes(),
            issued.private_key_pem.bytes(),
            b"".join(blob.bytes() for blob in issued.cert_chain_pems),
        )

    async def boot(self, name: str, group: str = "g") -> None:
        peers = PeerConfig(
            {peer: self.addresses[peer] for peer in NAMES if peer != name},
            self.credentials(name) if self.tls else None,
            () if self.tls else (("authorization", f"Bearer {TOKEN}"),),
        )
        self.machines[name] = Kv()
        self.replicas[name] = await start(
            EmbeddedSettings("c", group, name, NAMES, **FAST),  # type: ignore[arg-type]
            self.machines[name],
            self.path / name,
            peers,
            self.services[name],
        )

    async def leader(self) -> RunningConsensus:
        async with asyncio.timeout(20):
            while True:
                for replica in self.replicas.values():
                    if replica.is_leader:
                        return replica
                await asyncio.sleep(0.02)

    async def close(self) -> None:
        for replica in self.replicas.values():
            await replica.close()
        for server in self.servers.values():
            await server.stop(None)


@pytest.fixture(params=[False, True], ids=["token", "mtls"])
async def site(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[LocalGroup]:
    site = LocalGroup(tmp_path, request.param)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(site.close)
        await site.serve()
        for name in NAMES:
            await site.boot(name)
        yield site


@pytest.mark.slow
async def test_groups_share_a_stream_and_outlast_each_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect, open_calls = RaftService.Connect, set[object]()

    async def counted(service: RaftService, requests: Any, context: Any) -> None:
        open_calls.add(context)
        try:
            await connect(service, requests, context)
        finally:
            open_calls.remove(context)

    monkeypatch.setattr(RaftService, "Connect", counted)
    first = LocalGroup(tmp_path)
    second = LocalGroup(tmp_path / "second", services=first.services, addresses=first.addresses)
    second.path.mkdir()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(first.close)
        stack.push_async_callback(second.close)
        await first.serve()
        for site, group in ((first, "g"), (second, "h")):
            for name in NAMES:
                await site.boot(name, group)
            await site.leader()
        await eventually_async(lambda: len(open_calls) == 3)
        for replica in first.replicas.values():  # the group that opened the streams
            await replica.close()
        await (await second.leader()).propose(b"k=v", 10.0)
        await eventually_async(lambda: len(open_calls) == 3)


@pytest.mark.slow
@pytest.mark.smoke
async def test_three_replicas_agree_over_streams_and_files(site: LocalGroup) -> None:
    leader = await site.leader()
    applied = await asyncio.gather(
        *(leader.propose(f"k{number}=v".encode(), 10.0) for number in range(100))
    )
    assert sorted(a.index for a in applied) == list(range(applied[0].index, applied[0].index + 100))
    assert await leader.read_barrier(10.0) >= applied[-1].index
    await eventually_async(
        lambda: not any(len(machine.values) < 100 for machine in site.machines.values())
    )


@pytest.mark.slow
@pytest.mark.smoke
async def test_restarted_replica_recovers_and_catches_up(site: LocalGroup) -> None:
    leader = await site.leader()
    await leader.propose(b"a=1", 10.0)
    name = leader.status().node
    await leader.close()
    del site.replicas[name]
    second = await site.leader()
    await second.propose(b"b=2", 10.0)
    await site.boot(name)
    await eventually_async(lambda: site.machines[name].values == {"a": "1", "b": "2"})


@pytest.mark.slow
@pytest.mark.smoke
async def test_transfer_moves_leadership_to_the_target(site: LocalGroup) -> None:
    leader = await site.leader()
    await leader.propose(b"a=1", 10.0)
    target = next(name for name in NAMES if name != leader.status().node)
    await leader.transfer(target, 10.0)
    assert leader.leader() == target
    with pytest.raises(NotLeaderError):
        await leader.propose(b"b=2", 1.0)
    with pytest.raises(InvalidArgumentError):
        await leader.propose(b"b=2", 0.0)


async def test_directory_in_use_by_another_replica_is_refused(site: LocalGroup) -> None:
    with pytest.raises(DiskFailedError, match="in use"):
        await site.boot("n0")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("who", ["no certificate", "another authority", "another node's"])
async def test_connection_without_the_peers_certificate_is_rejected(
    tmp_path: Path, who: str
) -> None:
    site = LocalGroup(tmp_path, tls=True)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(site.close)
        await site.serve()
        for name in NAMES:
            await site.boot(name)
        leader = await site.leader()
        term = leader.status().term
        target = site.addresses["n1"]
        options = (*OPTIONS, ("grpc.ssl_target_name_override", "n1"))
        if who == "no certificate":
            root = grpc.ssl_channel_credentials(site.authority.cert_pem.bytes())
        elif who == "another authority":
            root = site.credentials("n0", trustme.CA())
        else:
            root = site.credentials("n2")
        async with grpc.aio.secure_channel(target, root, options=options) as channel:
            call = raft_pb2_grpc.RaftServiceStub(channel).Connect(
                metadata=(("kvorum-group", "g"), ("kvorum-node", "n0"))
            )
            async with asyncio.timeout(10):
                code = await call.code()
            assert code in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.PERMISSION_DENIED}
            assert (code is grpc.StatusCode.PERMISSION_DENIED) == (who == "another node's")
        assert leader.status().term == term
        assert leader.is_leader


async def test_connection_without_the_token_is_unauthenticated(tmp_path: Path) -> None:
    site = LocalGroup(tmp_path)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(site.close)
        await site.serve()
        for name in NAMES:
            await site.boot(name)
        await site.leader()
        async with grpc.aio.insecure_channel(site.addresses["n1"]) as channel:
            call = raft_pb2_grpc.RaftServiceStub(channel).Connect(
                metadata=(("kvorum-group", "g"), ("kvorum-node", "n0"))
            )
            assert await call.code() is grpc.StatusCode.UNAUTHENTICATED


@pytest.mark.parametrize(
    "address",
    ["10.0.0.1:7000", "kv.example:7000", "0.0.0.0:7000"],
)
async def test_remote_peer_address_requires_tls(tmp_path: Path, address: str) -> None:
    peers = PeerConfig({"n1": address, "n2": "127.0.0.1:7000"}, None, ())
    settings = EmbeddedSettings("c", "g", "n0", NAMES)
    with pytest.raises(KvorumError, match="TLS is off") as caught:
        await start(settings, Kv(), tmp_path / "n0", peers, RaftService(TOKEN))
    assert caught.value.field == "consensus.peers"
    assert not (tmp_path / "n0").exists()
