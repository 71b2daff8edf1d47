"""Clusters with a RESP port, a real Redis to compare with, and a client that hides nothing."""

from __future__ import annotations

import asyncio
import re
import shutil
import socket
import subprocess
import tempfile
import urllib.request
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvorum.client.admin.api import AsyncAdmin
from kvorum.placement.cluster_file import ClusterFile
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from kvorum.tools.local.ports import LOOPBACK, free_ports
from tests.integration.support.settling import eventually

MIB = 1 << 20
WAIT_S = 60.0
needs_redis = pytest.mark.skipif(not shutil.which("redis-server"), reason="Redis is not installed")


def in_ci(test):
    return pytest.mark.slow(pytest.mark.smoke(test))


@dataclass(frozen=True)
class Error:
    """An error reply."""

    text: str

    @property
    def code(self):
        return self.text.partition(" ")[0]


def request(*words):
    parts = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(p), p) for p in parts)


def port_of(endpoint):
    return int(endpoint.rpartition(":")[2])


class Wire:
    """A connection that returns replies as they were sent, without retries or conversions."""

    def __init__(self, endpoint, tls=None):
        self.socket = socket.create_connection((LOOPBACK, port_of(endpoint)), WAIT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname=LOOPBACK)
        self._file = self.socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._file.close()
        self.socket.close()

    def call(self, *words):
        return self.pipeline([words])[0]

    def pipeline(self, commands):
        self.socket.sendall(b"".join(request(*words) for words in commands))
        return [self.reply() for _ in commands]

    def reply(self):
        """Return the next reply. The null of RESP3 is `...`, to tell it from that of RESP2."""
        line = self._file.readline()
        if not line:
            raise ConnectionError("the server closed the connection")
        assert line.endswith(b"\r\n"), line
        read = {
            b"+": bytes.decode,
            b"-": lambda text: Error(text.decode("latin-1")),
            b":": int,
            b"_": lambda _: ...,
            b"$": self._bulk,
            b"*": lambda count: [self.reply() for _ in range(int(count))],
            b"%": lambda count: {self.reply(): self.reply() for _ in range(int(count))},
        }
        return read[line[:1]](line[1:-2])

    def _bulk(self, size):
        if size == b"-1":
            return None
        data = self._file.read(int(size))
        assert self._file.read(2) == b"\r\n"
        return data

    def is_closed(self):
        """Wait for the next byte, and return whether the connection ended instead."""
        with suppress(ConnectionError):
            return not self._file.read(1)
        return True

    def scan(self, *options):
        cursor, keys = b"0", []
        while True:
            cursor, page = self.call("SCAN", cursor, *options)
            keys += page
            if cursor == b"0":
                return sorted(keys)


def client(endpoint, **options):
    """Return redis-py without retries, which would hide a failure."""
    options = {"socket_timeout": WAIT_S, "socket_connect_timeout": WAIT_S} | options
    return redis.Redis(LOOPBACK, port_of(endpoint), retry=Retry(NoBackoff(), 0), **options)


def administer(cluster, call):
    """Run `call` with an `AsyncAdmin` that has the admin token."""

    async def run():
        token = ClusterFile.parse(cluster.cluster_file.read_text()).admin_token
        async with AsyncAdmin(cluster.endpoints, token=token, timeout_s=WAIT_S) as admin:
            return await call(admin)

    return asyncio.run(run())


def wait_ready(cluster):
    def problems():
        return [why for one in administer(cluster, AsyncAdmin.health) for why in one.not_ready]

    eventually(problems, "every node is ready", holds=lambda found: not found)


def metric(cluster, name, member=0):
    """Return the sum of the series of a member's metric whose text contains all parts of `name`."""
    url = administer(cluster, AsyncAdmin.status)[member].http_url
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
        f"{url}/metrics"
    ) as page:
        lines = page.read().decode().splitlines()
    found = [line for line in lines if re.match(name.replace(" ", "{.*"), line)]
    assert found, name
    return sum(float(line.split()[-1]) for line in found)


@contextmanager
def resp_cluster(**settings):
    """Run a ready cluster, and check at the end that no node has logged a bug."""
    with LocalCluster(LocalSettings(resp=True, **{"drain_s": 0.0} | settings)) as cluster:
        wait_ready(cluster)
        yield cluster
        for log in cluster.directory.glob("*.log"):
            assert "Traceback" not in log.read_text(), log.read_text()
        for member in cluster.members:
            cluster.kill(member.name)


@contextmanager
def redis_server():
    """Run Redis on loopback without persistence, and yield its endpoint."""
    (port,) = free_ports(1)

    def is_up():
        with suppress(ConnectionError), Wire(f"{LOOPBACK}:{port}") as wire:
            return wire.call("PING") == "PONG"

    with tempfile.TemporaryDirectory() as directory:
        flags = ["--bind", LOOPBACK, "--port", str(port), "--save", "", "--dir", directory]
        command = [shutil.which("redis-server"), *flags]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            try:
                eventually(is_up, "Redis responds")
                yield f"{LOOPBACK}:{port}"
            finally:
                process.kill()


def tool(name, endpoint, *arguments, stdin=b""):
    """Run redis-cli or redis-benchmark, which must not complain, and return its output."""
    command = [shutil.which(name), "-h", LOOPBACK, "-p", str(port_of(endpoint))]
    command += map(str, arguments)
    done = subprocess.run(command, input=stdin, capture_output=True, timeout=200, check=False)
    assert (done.returncode, done.stderr) == (0, b""), done
    return done.stdout.decode()
