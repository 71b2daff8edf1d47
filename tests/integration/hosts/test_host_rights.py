"""What a host's token and certificate allow on real nodes, and which secrets reach a host."""

import socket
import ssl
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import grpc
import pytest

from kvorum.client import NamespacePolicy
from kvorum.core.errors import PermissionDeniedError, UnauthenticatedError
from kvorum.core.parsing.values import split_address
from kvorum.node.control.auth import credentials
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import HOST, PEER, concealed
from kvorum.v1 import bulk_pb2
from kvorum.wire.frames.errors import parse_error
from kvorum.wire.frames.header import HEADER_BYTES, Opcode, parse_header
from kvorum.wire.frames.session import pack_auth
from tests.integration.hosts.fleet import is_restored, new_fleet, prompt_of, wait_found
from tests.integration.support.prompts import TIMEOUT_S, Prompt
from tests.integration.support.rpcs import OWN_METHODS, first_of, outcome_of, request_of, responses
from tests.integration.support.settling import eventually
from tests.unit.wire.packing import pack_frame

pytestmark = pytest.mark.slow

ALLOWED = {
    "BulkService.Hello": "member host edge",
    "ClusterService.GetTopology": "member host edge",
    "DirectoryService.Attach": "member",
    "DirectoryService.Locate": "member",
    "DirectoryService.PollChanges": "member",
    "EdgeService.Fill": "member host edge",
    "EdgeService.ReadInvalidations": "member",
    "EdgeService.RenewEdge": "member",
    "EdgeService.ReportUse": "member",
    "GroupService.Follow": "member",
    "HostService.Describe": "host",
    "HostService.HoldPins": "member",
    "MembershipService.Join": "member",
}
"""The nodes on which a host may call each RPC. Every other call must be denied."""
DENIED = 95
"""The number of other RPCs, so that adding one takes a decision here."""


class Host:
    """Calls the nodes with the files of host-0."""

    def __init__(self, fleet):
        self.fleet, self.cluster = fleet, fleet.cluster
        self.file = ClusterFile.parse(self.cluster.cluster_file.read_text())
        self.token_file = self.cluster.directory / "host.token"
        self.paths = [fleet.pki / one for one in ("ca.pem", "nodes/host-0.key", "nodes/host-0.pem")]
        self.addresses = {
            "member": self.cluster.endpoints[0],
            "host": self.cluster.hosts[1].address,
            "edge": fleet.edges()[0].address,
        }

    @property
    def token(self):
        return self.token_file.read_text().strip()

    def stream(self, name, node="member", metadata=None, **fields):
        request = request_of(name, self.file.digest(), **fields)
        tls = grpc.ssl_channel_credentials(*(path.read_bytes() for path in self.paths))
        with grpc.secure_channel(self.addresses[node], tls) as channel:
            yield from responses(channel, name, request, metadata or credentials(self.token))

    def call(self, *args, **fields):
        return first_of(self.stream(*args, **fields))

    def code(self, *args, **fields):
        return outcome_of(self.stream(*args, **fields))[0]

    @contextmanager
    def connect(self, address):
        ca, key, certificate = self.paths
        tls = ssl.create_default_context(cafile=ca)
        tls.load_cert_chain(certificate, key)
        with (
            socket.create_connection(split_address(address), TIMEOUT_S) as plain,
            tls.wrap_socket(plain, server_hostname="127.0.0.1") as secured,
            secured.makefile("rwb") as stream,
        ):
            yield stream

    @contextmanager
    def bulk(self):
        """Yield a function that sends a frame in a new session, and returns its error's type."""
        hello = self.call("BulkService.Hello")
        (tcp,) = (one for one in hello.endpoints if one.transport == bulk_pb2.BULK_TRANSPORT_TCP)

        def send(opcode, body=b""):
            stream.write(pack_frame(opcode, 1, body))
            stream.flush()
            header = parse_header(stream.read(HEADER_BYTES))
            body = stream.read(header.body_bytes)
            return type(parse_error(body)) if header.opcode == Opcode.ERROR else None

        with self.connect(tcp.address) as stream:
            assert send(Opcode.AUTH, pack_auth(hello.session)) is None
            yield send

    def rotate(self, principal):
        return self.fleet.admin(lambda one: one.credentials.rotate(principal, overlap_s=0)).token


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    with new_fleet(tmp_path_factory.mktemp("rights"), zones=1, hosts=2, resp=True) as fleet:
        fleet.cluster.add_edge()
        yield Host(fleet)


def check_remote_hit(fleet):
    eventually(lambda: [one.problem for one in fleet.admin(lambda a: a.hosts())] == ["", ""])
    with fleet.engines(0, 1) as (first, second):
        prompt = prompt_of(4)
        eventually(lambda: first.store(prompt.tokens, prompt.kv))
        wait_found(second, prompt)
        assert is_restored(second, prompt)


@pytest.mark.smoke
def test_every_rpc_is_denied_unless_it_is_listed(host):
    accepted = {}
    for name in OWN_METHODS:
        fields = {"as_host": True} if name == "MembershipService.Join" else {}
        codes = {node: host.code(name, node, **fields) for node in host.addresses}
        served = {node: code for node, code in codes.items() if code != "UNIMPLEMENTED"}
        assert served, f"no node serves {name}"
        if passed := [node for node, code in served.items() if code != "PERMISSION_DENIED"]:
            accepted[name] = " ".join(passed)
        assert not {"UNAUTHENTICATED", "UNAVAILABLE"} & {*served.values()}, (name, codes)
    assert accepted == ALLOWED
    assert len(OWN_METHODS) - len(ALLOWED) == DENIED


def test_it_neither_joins_as_a_member_nor_replaces_the_admin_token(host):
    member = {"name": "new", "zone": "a", "shard": 1, "address": "127.0.0.1:1"}
    assert host.code("MembershipService.Join") == "PERMISSION_DENIED"
    assert host.code("MembershipService.Join", as_host=True, member=member) == "PERMISSION_DENIED"
    admin = {"principal": "@admin", "tokens": [{"sha256": "1" * 64}]}
    assert host.code("MembershipService.SetCredential", credential=admin) == "PERMISSION_DENIED"
    acting = credentials(f"alpha@{host.token}")
    assert host.code("NamedService.GetNamed", metadata=acting) == "UNAUTHENTICATED"


def test_a_bulk_session_only_pulls_blocks(host):
    allowed = {Opcode.AUTH, Opcode.CANCEL, Opcode.PING, Opcode.PULL}
    for opcode in set(Opcode) - allowed - {Opcode.ERROR}:
        with host.bulk() as send:
            assert send(opcode) is PermissionDeniedError, opcode


@pytest.mark.parametrize(("tier", "code"), [("eventual", "OK"), ("strong", "INVALID_ARGUMENT")])
def test_a_fill_has_no_strong_block(host, tier, code):
    policy, prompt = NamespacePolicy(tier=tier, locality="spread"), Prompt.draw(1)
    with host.fleet.client(namespace=tier, policy=policy) as client:
        assert client.store(prompt.tokens, prompt.kv)
        (block,) = client.lookup(prompt.tokens, budget_s=TIMEOUT_S).blocks
    blocks = {"tenant": "alpha", "namespace": tier, "blocks": [{"key": block.key}]}
    assert host.code("EdgeService.Fill", blocks=blocks) == code


def test_resp_and_http_reject_it(host):
    with host.connect(host.cluster.resp_endpoints[0]) as stream:
        stream.write(f"AUTH {host.token}\r\n".encode())
        stream.flush()
        assert stream.readline().startswith(b"-WRONGPASS")
    address = http_url(host).partition("//")[2].rstrip("/")
    for token, status in ((host.token, b"401"), (host.file.admin_token, b"200")):
        with host.connect(address) as stream:
            head = f"GET /metrics HTTP/1.1\r\nHost: proxy\r\nAuthorization: Bearer {token}\r\n\r\n"
            stream.write(head.encode())
            stream.flush()
            assert stream.readline().split()[1] == status


def http_url(host):
    admin = credentials(host.file.admin_token)
    return host.call("ClusterService.GetNodeStatus", metadata=admin).http_url


def test_no_secret_is_in_its_state_or_in_the_responses(host):
    check_remote_hit(host.fleet)
    received = host.call("MembershipService.Join", as_host=True), host.call("GroupService.Follow")
    found = [one.SerializeToString() for one in received]
    state = host.cluster.directory / "state/host-0"
    found += [path.read_bytes() for path in state.rglob("*") if path.is_file()]
    texts = host.file.admin_token, host.file.peer_token, host.file.key_secret.hex()
    for secret in (host.file.key_secret, *map(str.encode, texts)):
        assert not any(secret in data for data in found)


def test_operators_and_members_send_an_edge_only_digests(host):
    received = {}

    class Recorder(grpc.GenericRpcHandler):
        def service(self, call):
            header = dict(call.invocation_metadata)["authorization"]
            received.setdefault(header, set()).add(call.method.rpartition("/")[2])

    _, key, certificate = (path.read_bytes() for path in host.paths)
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [Recorder()])
        tls = grpc.ssl_server_credentials([(key, certificate)])
        address = f"127.0.0.1:{server.add_secure_port('127.0.0.1:0', tls)}"
        edge = {"name": "recorder", "zone": "a", "address": address}
        server.start()
        try:
            host.call("EdgeService.RenewEdge", edge=edge)
            eventually(lambda: [one.ready for one in host.fleet.edges()] == [True, False])
            host.fleet.admin(lambda admin: admin.load.collect(TIMEOUT_S))
            url = http_url(host).replace("https", "http").rstrip("/") + "/status.json"
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url).close()
        finally:
            host.call("EdgeService.RenewEdge", edge=edge, leave=True)
            server.stop(0).wait()
    admin, peer = (concealed(credentials(t)) for t in (host.file.admin_token, host.file.peer_token))
    assert received == {admin[0][1]: {"GetNodeStatus", "GetLoad"}, peer[0][1]: {"GetNodeStatus"}}
    assert host.code("LoadService.GetLoad", "edge", admin) == "OK"
    assert host.code("NodeHealthService.GetHealth", "host", admin) == "OK"
    assert host.code("LoadService.GetLoad", "member", admin) == "UNAUTHENTICATED"
    assert host.code("BulkService.Hello", "host", peer) == "UNAUTHENTICATED"


def test_a_revoked_token_loses_its_streams_and_a_host_that_was_away_recovers(host):
    old, feed = credentials(host.token), host.stream("GroupService.Follow")
    next(feed)
    host.cluster.pause("host-0")
    with host.bulk() as send:
        host.rotate(HOST)
        assert send(Opcode.PING) is UnauthenticatedError
    with pytest.raises(grpc.RpcError, match="UNAUTHENTICATED"):
        list(feed)
    host.token_file.write_text(host.rotate(HOST))  # which no host or edge can learn from its feed
    host.cluster.resume("host-0")
    for node in host.addresses:
        eventually(lambda node=node: host.code("BulkService.Hello", node) == "OK")
        assert host.code("BulkService.Hello", node, old) == "UNAUTHENTICATED"
    check_remote_hit(host.fleet)


def test_a_member_recovers_from_a_missed_rotation_and_hosts_are_unaffected(tmp_path):
    with new_fleet(tmp_path, zones=1, shards=2, hosts=2) as fleet:
        path, log = fleet.cluster.cluster_file, tmp_path / "kvorum-a-0.log"
        fleet.cluster.pause("kvorum-a-1")
        for count in (1, 2, 3):  # its feed ends with the first or the second
            change = fleet.admin(lambda admin: admin.credentials.rotate(PEER, overlap_s=0))
            text = path.read_text()
            path.write_text(text.replace(ClusterFile.parse(text).peer_token, change.token))
            eventually(lambda count=count: log.read_text().count("token reloaded") == count)
        fleet.cluster.resume("kvorum-a-1")
        eventually(lambda: "token reloaded" in (tmp_path / "kvorum-a-1.log").read_text())
        fleet.cluster.shut_down(["kvorum-a-0"])
        fleet.cluster.restart("kvorum-a-0")
        eventually(lambda: not any(one.not_ready for one in fleet.admin(lambda a: a.health())))
        check_remote_hit(fleet)
