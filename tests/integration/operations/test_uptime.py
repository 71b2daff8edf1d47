"""Memory is level while connections, engines, hosts and namespaces come and go.

Method: each kind of visit is repeated in rounds, and every process that outlives the visits
reports what it holds after each round. Caches and pools grow at first, or now and then, whereas
a leak grows in every round. So the round with the least growth counts.

Run it with `PYTHONTRACEMALLOC=1` to see the lines that allocate, instead of the types that grow.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import secrets
import socket
import struct
import tempfile
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Self

import psutil
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin, Client, ClientSettings, NamespacePolicy, Tls
from kvorum.placement.topology import Member
from kvorum.tools.local.ports import free_ports
from tests import failure_report
from tests.integration.edge.test_edges import TOKENS
from tests.integration.hosts.fleet import MIB, MODEL, is_restored, new_fleet, prompt_of
from tests.integration.operations.census import sitecustomize
from tests.integration.support.prompts import TIMEOUT_S, store
from tests.integration.support.settling import eventually
from tests.integration.vllm import fleets
from tests.integration.vllm.fake_engine import tokens
from tests.integration.vllm.time_limits import (  # noqa: F401  # fixtures
    long_load_limit,
    long_time_limits,
)

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]

ROUNDS = 4
GROWTH_MAX = {"python_blocks": 1.0, "malloc_bytes": 1024, "descriptors": 0.0, "threads": 0.0}
"""For each visit."""
CLIENT_GROWTH_MAX = GROWTH_MAX | {"malloc_bytes": 4096}
"""An engine with TLS leaves 1 to 2 KiB outside Python's heap, of an origin that is not known."""
NOISE = {"python_blocks": 100, "malloc_bytes": 64 << 10, "descriptors": 1, "threads": 1}
"""For each round."""


class Visitors(contextlib.ExitStack):
    """A cluster with a host node and a client that stay. A visit leaves no more data behind."""

    def __init__(self, cluster: LocalCluster, tls_files: dict[str, Path], directory: Path) -> None:
        super().__init__()
        self.cluster = cluster
        self._tls_files = tls_files
        self._directory = directory
        self._prompt = prompt_of(2, 1)
        self._numbers = itertools.count()
        self._token_file = directory / "token"
        self._token_file.write_text(TOKENS["alpha"])
        sockets = [x for process in self._processes().values() for x in process.net_connections()]
        listening = [one for one in sockets if one.status == psutil.CONN_LISTEN]
        self._listeners = [(one.laddr.ip, one.laddr.port) for one in listening]

    def visit_connections(self) -> None:
        """A client of the host or the member reads a prompt, and some peers never authenticate."""
        number = next(self._numbers)
        locality = ("host", "spread")[number % 2]
        transport = ("auto", "tcp", "grpc")[number % 3]
        with self._client(locality, locality=locality, transport=transport) as client:
            store(client, self._prompt)
            assert is_restored(client, self._prompt)
        for address in self._listeners:
            with socket.create_connection(address) as peer, contextlib.suppress(ConnectionError):
                if number % 2:  # closing resets the connection
                    peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                peer.sendall(b"\xff" * (0, 10, 200)[number % 3])

    def visit_engines(self) -> None:
        """vLLM's connector starts with either format, serves a request twice, and stops."""
        kind = ("blocks", "windows")[next(self._numbers) % 2]
        options = {f"tls_{name}": str(path) for name, path in self._tls_files.items()}
        options["token_file"] = str(self._token_file)
        with fleets.engines(
            kind, self.cluster.endpoints, model=kind,
            request_params=True, shared_contexts=True, **options,
        ) as start:  # fmt: skip
            engine = start()
            for _ in range(2):
                engine.serve_cold(tokens(300, "prompt"))

    def visit_hosts(self) -> None:
        """A host node with a new name joins, exchanges a prompt each way, and leaves."""
        name = f"visitor-{next(self._numbers)}"
        host = self.cluster._hosts[name] = Member(name, "a", 0, f"127.0.0.1:{free_ports(1)[0]}")
        self.cluster._start_one(host)  # `add_host` would use the last one's name again
        with self._client("host", host=name) as visitor:
            for writer, reader in itertools.permutations((visitor, self.resident)):
                store(writer, self._prompt)
                eventually(partial(is_restored, reader, self._prompt))
                writer.delete(self._prompt.tokens)
        self.cluster.remove_host(name)
        failure_report._ended.clear()  # it keeps the end of each stopped node's log

    def visit_namespaces(self) -> None:
        """A namespace with a new name gets blocks and a pin, and is deleted."""
        name = secrets.token_hex(4)
        with self._client(name, locality=("host", "spread")[next(self._numbers) % 2]) as client:
            store(client, self._prompt)
            assert client.pin(self._prompt.tokens)
            assert is_restored(client, self._prompt)

        async def delete() -> None:
            async with AsyncAdmin(self.cluster.endpoints, **self._access()) as admin:
                assert await admin.delete(name)

        asyncio.run(delete())

    def __enter__(self) -> Self:
        self.resident = self.enter_context(self._client("host"))
        return self

    def census(self) -> dict[str, Any]:
        """Return what each process holds, this one included, which has the clients."""
        reports = {"clients": json.loads(sitecustomize.census())}
        for name, process in self._processes().items():
            with socket.socket(socket.AF_UNIX) as peer:
                peer.connect(str(self._directory / str(process.pid)))
                with peer.makefile() as file:
                    reports[name] = json.load(file)
        return reports

    def _processes(self) -> dict[str, psutil.Process]:
        processes = {}
        for node in (*self.cluster.members, self.cluster.hosts[0]):
            control = psutil.Process(self.cluster.process(node.name).pid)
            (data,) = control.children()
            processes |= {f"{node.name} control": control, f"{node.name} data": data}
        return processes

    def _access(self) -> dict[str, Any]:
        tls = Tls.from_files(**self._tls_files) if self._tls_files else None
        return {"token": TOKENS["alpha"], "tls": tls}

    @contextlib.contextmanager
    def _client(self, name: str, locality: str = "host", **settings: Any) -> Iterator[Client]:
        with Client(
            self.cluster.endpoints,
            namespace=name,
            fingerprint=MODEL,
            policy=NamespacePolicy(locality=locality),
            settings=ClientSettings(**{"host": "host-0"} | settings),
            **self._access(),
        ) as client:
            client.connect(TIMEOUT_S)
            yield client


@contextlib.contextmanager
def new_visitors(directory: Path, *, has_tls: bool) -> Iterator[Visitors]:
    shape: dict[str, Any] = {
        "zones": 2,
        "hosts": 1,
        "memory_bytes": 64 * MIB,
        "disk_bytes": 64 * MIB,
    }
    shape |= {"node_flags": {"pipe-compression": "on"}}
    with contextlib.ExitStack() as stack:
        sockets = stack.enter_context(tempfile.TemporaryDirectory())  # their paths must be short
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("CENSUS_DIR", sockets)
        patch.setenv("PYTHONPATH", str(Path(sitecustomize.__file__).parent), ":")
        logging.disable()  # pytest would keep the clients' records
        stack.callback(logging.disable, logging.NOTSET)
        if has_tls:
            fleet = stack.enter_context(new_fleet(directory, **shape))
            visitors = Visitors(fleet.cluster, fleet.tls_files, Path(sockets))
        else:
            tenants = {"alpha": TOKENS["alpha"]}
            settings = LocalSettings(directory=directory, drain_s=2, tenants=tenants, **shape)
            visitors = Visitors(stack.enter_context(LocalCluster(settings)), {}, Path(sockets))
        yield stack.enter_context(visitors)


def leaks(visitors: Visitors, kind: str, visits: int) -> list[str]:
    """Run rounds of `visits`, after one to warm up; describe what has grown in each of them."""
    with tempfile.TemporaryFile("w+") as reports:  # in memory, they would count as growth
        for _ in range(ROUNDS + 1):
            for _ in range(visits):
                getattr(visitors, f"visit_{kind}")()
            reports.write(json.dumps(visitors.census()) + "\n")
            reports.flush()
        reports.seek(0)
        rounds = list(itertools.pairwise(map(json.loads, reports)))
    found = []
    for process, measure in itertools.product(rounds[0][0], GROWTH_MAX):
        growth = [
            new[process]["totals"][measure] - old[process]["totals"][measure] for old, new in rounds
        ]
        growth_max = CLIENT_GROWTH_MAX if process == "clients" else GROWTH_MAX
        if min(growth) > NOISE[measure] + visits * growth_max[measure]:
            old, new = rounds[-1]
            types = Counter(new[process]["kinds"]) - Counter(old[process]["kinds"])
            found.append(f"{process}: {measure} grew by {growth}, lastly {types.most_common(12)}")
    return found


@pytest.mark.timeout(600)
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
def test_short_soak(tmp_path: Path, has_tls: bool) -> None:
    with new_visitors(tmp_path, has_tls=has_tls) as visitors:
        found = leaks(visitors, "connections", 12)
        found += leaks(visitors, "engines" if has_tls else "namespaces", 6)
    if found:
        pytest.fail("\n".join(found), pytrace=False)


@pytest.mark.release
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize(
    ("kind", "visits"), [("connections", 120), ("engines", 40), ("namespaces", 60), ("hosts", 5)]
)
def test_soak(tmp_path: Path, kind: str, visits: int, has_tls: bool) -> None:
    with new_visitors(tmp_path, has_tls=has_tls) as visitors:
        if found := leaks(visitors, kind, visits):
            pytest.fail("\n".join(found), pytrace=False)
