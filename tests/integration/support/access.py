"""Finds every socket on which a cluster's processes listen, and tries all that each offers."""

import secrets
import socket
import ssl
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

import grpc
import psutil

from kvorum.client import Client, NamespacePolicy, Tls
from kvorum.core.parsing.values import split_address
from kvorum.node.control.auth import credentials
from kvorum.node.member.reporting.status_page import STATIC_ROUTES
from kvorum.placement.cluster_file import ClusterFile
from kvorum.v1 import bulk_pb2
from kvorum.wire.frames.errors import parse_error
from kvorum.wire.frames.header import HEADER_BYTES, Opcode, parse_header
from kvorum.wire.frames.lookups import pack_lookup
from kvorum.wire.frames.session import pack_auth, pack_open
from tests.integration.support.local_users import STRANGER, as_user
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, same_kv
from tests.integration.support.rpcs import METHODS, first_of, outcome_of, request_of, responses
from tests.integration.support.values import TENSORS
from tests.unit.wire.packing import pack_frame

PROBES = ("/livez", "/readyz", "/safe-to-stop")
PAGES = (*PROBES, "/metrics", "/status.json", *STATIC_ROUTES)
PUBLIC = {"Health.Check", "Health.Watch", *PROBES}
"""What any caller may use."""
PRIVATE_FILE = "the socket file is private"

_OPTIONS = (("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1))
_REFUSED = ("PERMISSION_DENIED", "UNAUTHENTICATED", "401", "-DENIED", "-NOAUTH")
_ABSENT = ("UNIMPLEMENTED", "404")


class Listener(NamedTuple):
    node: str
    protocol: str
    address: tuple[str, int] | str


class Attempt(NamedTuple):
    listener: Listener
    request: str
    status: str
    text: str

    @property
    def is_refused(self):
        return self.status in _REFUSED


class Target:
    """A running cluster, in which `tenant` has KV and a Redis key. `pki` has its certificates."""

    def __init__(self, cluster, client, tenant, token, pki):
        self.cluster, self.client, self.tenant, self.token = cluster, client, tenant, token
        self.file = ClusterFile.parse(cluster.cluster_file.read_text())
        self.secret = secrets.token_hex(8)
        self.prompt = Prompt.draw(1)
        self._pki = pki
        assert client.store(self.prompt.tokens, self.prompt.kv)
        (self._block,) = client.lookup(self.prompt.tokens, budget_s=TIMEOUT_S).blocks
        self._resp = Listener("", "resp", split_address(cluster.resp_endpoints[0]))
        assert self._redis(self._resp, None, token, f"SET access {self.secret}") == "+OK"

    @classmethod
    @contextmanager
    def of(cls, cluster, tenant="default", token=None, pki=None):
        tls = pki and Tls.from_files(**dict(zip(("ca", "key", "cert"), _pem(pki), strict=True)))
        options = {"namespace": secrets.token_hex(8), "policy": NamespacePolicy(locality="spread")}
        with Client(cluster.endpoints, fingerprint=TENSORS, token=token, tls=tls, **options) as one:
            one.connect(TIMEOUT_S)
            yield cls(cluster, one, tenant, token, pki)

    def is_intact(self):
        fetched = load(self.client, self.prompt.tokens)
        value = self._redis(self._resp, None, self.token, "GET access")
        return same_kv(fetched, self.prompt) and self.secret in value

    def attempts(self, nodes, token=None, session_token=None):
        """As another local user with `token`, request the tenant's data from every listener.

        `nodes` has the gRPC address of each node by name. The bulk plane gets a session that
        `session_token` has opened, or a made-up one if that is refused.
        """
        found = []
        for name, address in nodes.items():
            session = self._session(address, session_token)
            for listener in self._listeners(name, address):
                tried = getattr(self, f"_try_{listener.protocol}")(listener, token, session)
                found += [Attempt(listener, *one) for one in tried]
        return [one for one in found if one.status not in _ABSENT]

    def _listeners(self, name, address):
        """Return a node's listeners, and fail if there is one that this module does not know."""
        status = self._call(address, "ClusterService.GetNodeStatus", self.file.admin_token)
        known = {split_address(address)[1]: "grpc", int(status.http_url.split(":")[2]): "http"}
        known |= {split_address(one)[1]: "resp" for one in self.cluster.resp_endpoints}
        for one in self._call(address, "BulkService.Hello", self.token).endpoints:
            is_unix = one.transport == bulk_pb2.BULK_TRANSPORT_UNIX
            known[one.address if is_unix else split_address(one.address)[1]] = "bulk"
        main, listeners = psutil.Process(self.cluster.process(name).pid), set()
        for process in (main, *main.children(recursive=True)):
            for one in process.net_connections("all"):
                if one.family == socket.AF_UNIX:
                    key = bound = one.laddr
                elif one.status == psutil.CONN_LISTEN or one.type != socket.SOCK_STREAM:
                    key, bound = one.laddr.port, (one.laddr.ip.split(":")[-1], one.laddr.port)
                else:
                    continue
                if key:
                    assert key in known, f"{name} has a listener that is not listed: {one}"
                    listeners.add(Listener(name, known[key], bound))
        return listeners

    def _session(self, address, token):
        with suppress(grpc.RpcError):
            return self._call(address, "BulkService.Hello", token).session
        return bytes(32)

    def _call(self, address, name, token):
        with self._channel(address) as channel:
            request = request_of(name, self.file.digest())
            return first_of(responses(channel, name, request, _metadata(token)))

    def _channel(self, address):
        if self._pki is None:
            return grpc.insecure_channel(address, _OPTIONS)
        tls = grpc.ssl_channel_credentials(*(path.read_bytes() for path in _pem(self._pki)))
        return grpc.secure_channel(address, tls, _OPTIONS)

    def _try_grpc(self, listener, token, _):
        with self._channel("{}:{}".format(*listener.address)) as channel:
            with as_user(STRANGER):  # this call connects
                channel.unary_unary("/grpc.health.v1.Health/Check")(b"", TIMEOUT_S)
            for name in METHODS:
                requests = [self._request(name, tenant) for tenant in ("", self.tenant)]
                for request in requests[requests[0] == requests[1] :]:
                    yield name, *outcome_of(responses(channel, name, request, _metadata(token)))

    def _request(self, name, tenant):
        """Return a request that names the tenant's block in every field that can."""
        request = request_of(name, self.file.digest())
        values = {
            "tenant": tenant,
            "namespace": self.client.namespace,
            "name": self.client.namespace,
            "fingerprint_digest": TENSORS.digest(),
            "key": self._block.key,
            "slot": self._block.slot,
        }
        _fill(request, values)
        return request

    @contextmanager
    def _connect(self, listener, uid, *, is_plain=False):
        is_unix = isinstance(listener.address, str)
        with ExitStack() as stack:
            with as_user(uid):
                family = socket.AF_UNIX if is_unix else socket.AF_INET
                connection = stack.enter_context(socket.socket(family))
                connection.settimeout(TIMEOUT_S)
                connection.connect(listener.address)
            if self._pki and not (is_unix or is_plain):
                ca, key, certificate = _pem(self._pki)
                tls = ssl.create_default_context(cafile=ca)
                tls.load_cert_chain(certificate, key)
                connection = tls.wrap_socket(connection, server_hostname="127.0.0.1")
                stack.enter_context(connection)
            yield connection, stack.enter_context(connection.makefile("rb"))

    def _try_bulk(self, listener, _, session):
        frames = (
            (Opcode.AUTH, pack_auth(session), 0),
            (Opcode.OPEN, pack_open(TENSORS.digest(), self.client.namespace), 0),
            (Opcode.LOOKUP, pack_lookup([self._block.key]), 1),
        )
        try:
            with self._connect(listener, STRANGER) as (connection, reader):
                handle = 0
                for opcode, body, count in frames:
                    with suppress(BrokenPipeError):  # the refusal can still be read
                        connection.sendall(pack_frame(opcode, 1, body, handle=handle, count=count))
                    header = parse_header(reader.read(HEADER_BYTES))
                    response, handle = reader.read(header.body_bytes), header.handle
                    if header.opcode == Opcode.ERROR:
                        error = parse_error(response)
                        return [("bulk", error.code.name, str(error))]
        except PermissionError:
            return [("bulk", "PERMISSION_DENIED", PRIVATE_FILE)]
        return [("bulk", "OK", "")]

    def _try_resp(self, listener, token, _):
        reply = self._redis(listener, STRANGER, token, "GET access")
        return [("GET", reply.split()[0], reply)]

    def _redis(self, listener, uid, token, command):
        with self._connect(listener, uid) as (connection, reader):
            if token:
                connection.sendall(f"AUTH {token}\r\n".encode())
                if not (reply := reader.readline()).startswith(b"+"):
                    return reply.decode()
            connection.sendall(f"{command}\r\n".encode())
            reply = reader.readline()
            if reply.startswith(b"$") and not reply.startswith(b"$-1"):
                reply += reader.readline()
        return reply.decode().strip()

    def _try_http(self, listener, token, _):
        headers = "Host: localhost\r\n" + (f"Authorization: Bearer {token}\r\n" if token else "")
        for path in PAGES:
            with self._connect(listener, STRANGER, is_plain=True) as (connection, reader):
                connection.sendall(f"GET {path} HTTP/1.1\r\n{headers}\r\n".encode())
                response = reader.read().decode()
            yield path, response.split()[1], response


def check_only_probes_are_served(attempts):
    """Check that a cluster without TLS has refused all else, and says how to admit the user."""
    assert served(attempts) == PUBLIC
    for one in attempts:
        is_explained = f"--allow-users {STRANGER}" in one.text or one.text == PRIVATE_FILE
        assert is_explained or one.request in PUBLIC, one


def served(attempts):
    """Return the requests that some listener has not refused."""
    return {one.request for one in attempts if not one.is_refused}


def _fill(message, values):
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.is_repeated:
            if field.name == "keys" and field.type == field.TYPE_BYTES:
                value.append(values["key"])
            elif field.name in ("blocks", "items") and field.message_type:
                _fill(value.add(), values)
        elif field.message_type:
            if message.HasField(field.name) or field.name in ("namespace", "block", "ref"):
                _fill(value, values)
        elif type(value) is type(values.get(field.name)):
            setattr(message, field.name, values[field.name])


def _metadata(token):
    return credentials(token) if token else ()


def _pem(pki):
    return [pki / one for one in ("ca.pem", "clients/test.key", "clients/test.pem")]
