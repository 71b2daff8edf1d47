"""Real servers for tests of cold stores: Redis in cluster mode, and moto's S3."""

from __future__ import annotations

import contextlib
import secrets
import shutil
import signal
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
import redis
from moto.server import ThreadedMotoServer

from kvorum.tools.local.ports import free_ports
from tests.integration.support.settling import eventually

_SLOTS = 16_384


class RedisCluster:
    """Three masters on loopback, without persistence: a killed server loses all its data.

    Attributes:
        url: URL of one of them.
    """

    def __init__(self, server: str, folder: Path) -> None:
        ports = free_ports(3)
        self.url = f"redis://127.0.0.1:{ports[0]}"
        self._server = server
        self._folder = folder
        self._ports = ports
        self._bus_ports = free_ports(3)
        self._children: list[subprocess.Popen[bytes]] = []

    def start(self) -> None:
        """Start all servers, initially or after `kill`."""
        for port, bus_port in zip(self._ports, self._bus_ports, strict=True):
            home = self._folder / str(port)
            home.mkdir(exist_ok=True)
            command = [
                self._server, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(home),
                "--cluster-enabled", "yes", "--cluster-port", str(bus_port),
                "--save", "", "--appendonly", "no",
                # A busy machine must not make the servers mark each other as failed.
                "--cluster-node-timeout", "20000",
            ]  # fmt: skip
            self._children.append(subprocess.Popen(command, stdout=subprocess.DEVNULL))

    def introduce(self) -> None:
        """Assign the slots and join the servers into one cluster."""
        for position, port in enumerate(self._ports):
            with _client(port) as client:
                first, last = position * _SLOTS // 3, (position + 1) * _SLOTS // 3 - 1
                _tell(client, "ADDSLOTSRANGE", first, last)
                _tell(client, "SET-CONFIG-EPOCH", position + 1)
                if position:
                    _tell(client, "MEET", "127.0.0.1", self._ports[0], self._bus_ports[0])

    def wait(self) -> None:
        """Wait until all of them serve."""
        for port in self._ports:
            with _client(port) as client:
                eventually(partial(_is_ready, client), "the cluster forms")

    def _signal(self, number: signal.Signals) -> None:
        for child in self._children:
            child.send_signal(number)

    def pause(self) -> None:
        """Stop all servers: their connections stay open, but they do not respond."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume all servers, and wait until they serve."""
        self._signal(signal.SIGCONT)
        self.wait()

    def restart(self) -> None:
        """Start all of them again after `kill`, and wait until they serve."""
        self.start()
        self.wait()

    def kill(self) -> None:
        """End all of them at once."""
        for child in self._children:
            child.kill()
        for child in self._children:
            child.wait()
        self._children.clear()


@contextlib.contextmanager
def running_redis(folder: Path) -> Iterator[RedisCluster]:
    """A Redis Cluster that is ready."""
    server = shutil.which("redis-server")
    if server is None:
        pytest.skip("redis-server is not installed")
    cluster = RedisCluster(server, folder)
    try:
        cluster.start()
        cluster.introduce()
        cluster.wait()
        yield cluster
    finally:
        cluster.kill()


@contextlib.contextmanager
def redis_cluster(folder: Path) -> Iterator[str]:
    """A Redis Cluster that is ready; yields the URL of one master."""
    with running_redis(folder) as cluster:
        yield cluster.url


@contextlib.contextmanager
def _client(port: int) -> Iterator[redis.Redis]:
    client = redis.Redis(port=port)
    eventually(client.ping, "redis-server starts", tolerate=redis.ConnectionError)
    try:
        yield client
    finally:
        client.close()


def _tell(client: redis.Redis, *words: object) -> object:
    answer: object = client.execute_command("CLUSTER", *words)  # type: ignore[no-untyped-call]
    return answer


def _is_ready(client: redis.Redis) -> bool:
    info = _tell(client, "INFO")
    text = info.decode() if isinstance(info, bytes) else str(info)
    return "'cluster_state': 'ok'" in text or "cluster_state:ok" in text


class S3Server:
    """moto's S3 server, which can be stopped and restarted without losing data."""

    def __init__(self) -> None:
        self._server = ThreadedMotoServer(ip_address="127.0.0.1", port=free_ports(1)[0])
        self._server.start()
        self.host, self.port = self._server.get_host_and_port()

    def stop(self) -> None:
        """Close its port."""
        self._server.stop()

    def start(self) -> None:
        """Serve again, on the same port."""
        self._server = ThreadedMotoServer(ip_address="127.0.0.1", port=self.port)
        self._server.start()


@contextlib.contextmanager
def running_s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[S3Server, str]]:
    """moto's S3 server with a bucket, and its URL; credentials are in the environment."""
    import boto3  # type: ignore[import-untyped]  # noqa: PLC0415  # comes with moto

    server = S3Server()
    bucket = f"cold-{secrets.token_hex(4)}"  # what moto holds belongs to the process
    try:
        endpoint = f"http://{server.host}:{server.port}"
        environment = {
            "AWS_ACCESS_KEY_ID": "someone",
            "AWS_SECRET_ACCESS_KEY": "something",
            "AWS_REGION": "us-east-1",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": endpoint,
            "AWS_ALLOW_HTTP": "true",
        }
        for name, text in environment.items():
            monkeypatch.setenv(name, text)
        boto3.client("s3", endpoint_url=endpoint).create_bucket(Bucket=bucket)
        yield server, f"s3://{bucket}/some/prefix"
    finally:
        server.stop()


@contextlib.contextmanager
def s3_bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The URL of a bucket; see `running_s3`."""
    with running_s3(monkeypatch) as (_, url):
        yield url
