"""Edge nodes in front of a cluster of real processes, with mutual TLS and two tenants."""

from __future__ import annotations

import asyncio
import json
import secrets
import urllib.error
import urllib.request
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

import grpc
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin, AsyncClient, Client, ClientSettings, Hit, NamespacePolicy, Tls
from kvorum.client.admin.edges import EdgeInfo
from kvorum.client.transport.rpc import namespace_ref
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.edges import EdgeMap
from kvorum.placement.topology import Member
from kvorum.tools.authority import Authority
from kvorum.v1 import cache_pb2, cache_pb2_grpc
from kvorum.v1.context import request_context
from tests.integration.cli.commands import call
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

T = TypeVar("T")
MIB = 1 << 20
TOKENS = {"alpha": "alpha-token-0123456789", "beta": "beta-token-0123456789"}
LARGE = replace(TENSORS, head_size=512)
"""Blocks of 256 KiB."""


@dataclass(frozen=True)
class Site:
    """A running cluster. `pki` holds its certificates."""

    cluster: LocalCluster
    pki: Path

    @property
    def tls_files(self) -> dict[str, Path]:
        client = self.pki / "clients" / "test"
        files = {"cert": client.with_suffix(".pem"), "key": client.with_suffix(".key")}
        return {"ca": self.pki / "ca.pem", **files}

    def options(self, tenant: str = "alpha", **options: Any) -> dict[str, Any]:
        tls, name = Tls.from_files(**self.tls_files), secrets.token_hex(4)
        known = {"namespace": name, "fingerprint": TENSORS, "token": TOKENS.get(tenant), "tls": tls}
        return known | options

    @contextmanager
    def client(self, tenant: str = "alpha", **options: Any) -> Iterator[Client]:
        with Client(self.cluster.endpoints, **self.options(tenant, **options)) as client:
            client.connect(timeout_s=TIMEOUT_S)
            yield client

    def admin(self, work: Callable[[AsyncAdmin], Awaitable[T]], tenant: str = "") -> T:
        file = ClusterFile.parse(self.cluster.cluster_file.read_text())

        async def run() -> T:
            token, tls = TOKENS.get(tenant, file.admin_token), Tls.from_files(**self.tls_files)
            async with AsyncAdmin(self.cluster.endpoints, token=token, tls=tls) as admin:
                return await work(admin)

        return asyncio.run(run())

    def offload(self, share: float) -> None:
        self.admin(lambda admin: admin.edges.offload(share))

    def edges(self) -> list[EdgeInfo]:
        return self.admin(lambda admin: admin.edges.list())

    def json(self, *args: str, tenant: str = "") -> Any:
        flags = [f"--tls-{name}={path}" for name, path in self.tls_files.items()]
        flags += [
            f"--token={TOKENS[tenant]}" if tenant else f"--cluster={self.cluster.cluster_file}"
        ]
        called = call(*args, *flags, "--json", endpoints=self.cluster.endpoints)
        assert called.code == 0, called
        return json.loads(called.out)

    @contextmanager
    def direct(
        self, edge: EdgeInfo, namespace: str, prompt: Prompt, token: str = TOKENS["alpha"]
    ) -> Iterator[Callable[[], int | str]]:
        """Yield a lookup at the edge alone, which returns the present blocks or a status code."""
        pems = (self.tls_files[name].read_bytes() for name in ("ca", "key", "cert"))
        request = cache_pb2.LookupRequest(
            context=request_context(b""),
            namespace=namespace_ref(namespace, TENSORS.digest()),
            token_ids=prompt.tokens,
        )

        def lookup() -> int | str:
            try:
                metadata = (("authorization", f"Bearer {token}"),)
                return stub.Lookup(request, timeout=TIMEOUT_S, metadata=metadata).present_blocks
            except grpc.RpcError as error:
                return str(error.code().name)

        with grpc.secure_channel(edge.address, grpc.ssl_channel_credentials(*pems)) as channel:
            stub = cache_pb2_grpc.CacheServiceStub(channel)
            yield lookup


@contextmanager
def new_site(directory: Path, *, cold: bool = False, **settings: Any) -> Iterator[Site]:
    """Run a cluster with one edge, to which all slots are offloaded."""
    pki = directory / "pki"
    authority = Authority(pki)
    authority.create("local")
    authority.issue_client("test", 3_600)

    def with_tls(name: str, command: list[str]) -> list[str]:
        own = pki / "nodes" / name
        if not own.with_suffix(".pem").exists():
            authority.issue_node(name, ["127.0.0.1"], 3_600)
        tls = [f"--tls-ca={pki}/ca.pem", f"--tls-cert={own}.pem", f"--tls-key={own}.key"]
        core_flags = [f"--cold-dir={directory / name}", "--cold-max=256MiB"] if cold else []
        return [*command, *tls, *(["--memory=8MiB"] if "edge" in command else core_flags)]

    settings = {"memory_bytes": 64 * MIB, "tenants": TOKENS, "drain_s": 0.5} | settings
    with LocalCluster(LocalSettings(directory=directory, wrap=with_tls, **settings)) as cluster:
        site = Site(cluster, pki)
        cluster.add_edge()
        site.offload(1.0)
        yield site


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with new_site(tmp_path_factory.mktemp("edges")) as site:
        yield site


def edge_blocks(client: Client, prompts: Sequence[Prompt]) -> int:
    """Read prompts, which must be complete and intact; return the blocks that edges served."""
    before = client.stats.fetched_edge_blocks
    for prompt in prompts:
        fetched = load(client, prompt.tokens)
        assert fetched.tokens == len(prompt.tokens), fetched.reason
        assert same_kv(fetched, prompt)
    return client.stats.fetched_edge_blocks - before


def warm(client: Client, prompt: Prompt) -> Prompt:
    """Store a prompt and read it until all of it comes from an edge."""
    store(client, prompt)
    blocks = len(prompt.tokens) // TENSORS.block_tokens
    eventually(lambda: edge_blocks(client, [prompt]), "an edge has it", holds=blocks.__eq__)
    return prompt


def http_status(url: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response:  # noqa: S310  # loopback
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


@pytest.mark.smoke
def test_half_of_the_reads_move_to_the_edge_and_back(site: Site) -> None:
    prompts = [Prompt.draw(1, seed) for seed in range(300)]
    with site.client() as client:
        for prompt in prompts:
            store(client, prompt)
        assert site.json("edges", "offload", "50%") == {"offloaded": 0.5, "edge_count": 1}
        eventually(lambda: edge_blocks(client, prompts), "half", holds=lambda n: 120 <= n <= 180)
        status = site.json("status")
        (edge,) = status["edges"]
        assert (status["offloaded"], edge["state"]) == (0.5, "up")
        page = json.loads(http_status(f"{status['nodes'][0]['http_url']}/status.json")[1])
        assert (page["offloaded"], [one["state"] for one in page["edges"]]) == (0.5, ["up"])
        assert "kvorum_edge_hit_blocks_total{" in http_status(f"{edge['http_url']}/metrics")[1]
        assert [http_status(f"{edge['http_url']}/{p}")[0] for p in ("livez", "readyz")] == [200] * 2
        (report,) = site.admin(lambda admin: admin.load.collect(TIMEOUT_S)).edges.values()
        assert not isinstance(report, Exception)
        assert report.counters.fill_bytes >= 120 * 4_096
        site.offload(0)
        eventually(lambda: edge_blocks(client, prompts) == 0, "all reads are back")
        assert site.json("edges", "list")["offloaded"] == 0
    site.offload(1)


@pytest.mark.parametrize("transport", ["auto", "grpc"])
def test_an_async_client_reads_a_prompt_of_several_segments(site: Site, transport: str) -> None:
    prompt = Prompt.draw(300, 1)
    options = site.options(settings=ClientSettings(transport=transport))

    async def read_until_served_by_the_edge() -> None:
        async with AsyncClient(site.cluster.endpoints, **options) as client, asyncio.timeout(30):
            await client.connect(timeout_s=TIMEOUT_S)
            assert not (await client.store(prompt.tokens, prompt.kv, deadline_s=TIMEOUT_S)).refused
            before = -1
            while client.stats.fetched_edge_blocks - before != 300:
                before = client.stats.fetched_edge_blocks
                hit = await client.lookup(prompt.tokens, budget_s=TIMEOUT_S)
                fetched = await client.fetch(hit, deadline_s=TIMEOUT_S)
                assert fetched.tokens == len(prompt.tokens)
                assert same_kv(fetched, prompt)

    asyncio.run(read_until_served_by_the_edge())


def test_offloaded_segments_of_a_long_prompt_come_from_the_edge(site: Site) -> None:
    """The core nodes that hold the other segments report these too."""
    prompt, options = Prompt.draw(1_536, 15), site.options()
    site.offload(0.5)
    offload = EdgeMap(0.5, (Member("edge", "a", 0, "127.0.0.1:1"),))

    def is_split(hit: Hit) -> bool:
        at_edge = [block.nodes[0] in site.cluster.edges for block in hit.blocks]
        return at_edge == [offload.edge_of(block.slot) is not None for block in hit.blocks]

    with site.client(namespace=options["namespace"]) as client:
        store(client, prompt)
        eventually(lambda: is_split(client.lookup(prompt.tokens, budget_s=TIMEOUT_S)), "a split")

    async def look_up_until_split() -> None:
        async with AsyncClient(site.cluster.endpoints, **options) as client, asyncio.timeout(30):
            await client.connect(timeout_s=TIMEOUT_S)
            while not is_split(hit := await client.lookup(prompt.tokens, budget_s=TIMEOUT_S)):
                assert hit.tokens == len(prompt.tokens)

    asyncio.run(look_up_until_split())
    site.offload(1)


def test_tenants_are_separate_and_a_revoked_token_stops_working(site: Site) -> None:
    prompt, (edge,) = Prompt.draw(2, 2), site.edges()
    token = secrets.token_hex(16)
    site.admin(lambda admin: admin.credentials.add_tenant("gamma", token))
    with (
        site.client(namespace="same") as alpha,
        site.client("gamma", namespace="same", token=token) as gamma,
        site.direct(edge, "same", prompt, token) as lookup,
    ):
        warm(alpha, prompt)
        assert gamma.lookup(prompt.tokens, budget_s=TIMEOUT_S).reason is MissReason.NEVER_STORED
        warm(gamma, prompt.other_kv(3))
        edge_blocks(alpha, [prompt])
        assert lookup() == 2
        site.admin(lambda admin: admin.credentials.rotate("gamma", overlap_s=0))
        eventually(lookup, "the old token is refused", holds=lambda got: got == "UNAUTHENTICATED")


def test_deletes_overwrites_invalidations_and_ttls_reach_the_edge(site: Site) -> None:
    with site.client(namespace="changing") as client:

        def found(prompt: Prompt) -> int:
            return client.lookup(prompt.tokens, budget_s=TIMEOUT_S).tokens

        deleted, replaced = warm(client, Prompt.draw(3, 4)), warm(client, Prompt.draw(3, 5))
        client.delete(deleted.tokens)
        eventually(lambda: found(deleted) == 0, "the delete arrives")
        new = replaced.other_kv(6)
        store(client, new, overwrite=True)
        (edge,) = site.edges()
        with site.direct(edge, "changing", new) as lookup:
            eventually(lambda: lookup() == 3 and same_kv(load(client, new.tokens), new), "new KV")
            warm(client, new)
            site.admin(lambda admin: admin.invalidate("changing"), "alpha")
            eventually(lambda: lookup() == 0, "the invalidation arrives")
            warm(client, new)
            short = NamespacePolicy(ttl_s=1)
            site.admin(lambda admin: admin.update("changing", short), "alpha")
            eventually(lambda: lookup() == 0, "the blocks expire")
            site.admin(lambda admin: admin.delete("changing"), "alpha")
            eventually(lambda: lookup() == "NOT_FOUND", "the namespace is gone")


def test_the_strong_tier_is_never_read_at_an_edge(site: Site) -> None:
    prompt, (edge,) = Prompt.draw(2, 8), site.edges()
    with site.client(namespace="strong", policy=NamespacePolicy(tier="strong")) as client:
        store(client, prompt)
        with site.direct(edge, "strong", prompt) as lookup:
            eventually(lambda: lookup() == "INVALID_ARGUMENT", "the edge refuses")
        assert edge_blocks(client, [prompt] * 5) == 0


def test_an_edge_pulls_large_blocks_from_the_bulk_port(site):
    prompt = Prompt.draw(4, 31, fingerprint=LARGE)
    with site.client(fingerprint=LARGE, policy=NamespacePolicy(replicas=1)) as client:

        def pulled_bytes():
            return sum(node.counters["bulk_call_bytes_out"] for node in client.status())

        store(client, prompt)
        before = pulled_bytes()
        warm(client, prompt)
        assert pulled_bytes() - before >= MIB


def test_pinned_prefixes_survive_pressure(site: Site) -> None:
    fixed = Prompt.draw(4, 9, fingerprint=LARGE)

    def edge_status() -> Any:
        return site.edges()[0].status

    with site.client(namespace="fixed", fingerprint=LARGE) as client:
        store(client, fixed)
        prefix = "--namespace=fixed", f"--tokens={','.join(map(str, fixed.tokens))}"
        result = site.json("edges", "pin", *prefix, tenant="alpha")
        assert result == {"blocks": 4, "pinned": True, "single_copy": 0}
        warm(client, fixed)
        eventually(lambda: edge_status().pinned_bytes == MIB, "the edge pins it")
        for seed in range(24):  # three times the arena
            other = Prompt.draw(4, 11, seed, fingerprint=LARGE)
            store(client, other)
            eventually(
                lambda p=other: client.lookup(p.tokens, lease_s=0).blocks[-1:],  # type: ignore[misc]  # binds `other`
                "the edge has it",
                holds=lambda last: bool(last) and last[0].nodes == site.cluster.edges,
            )
        filled = edge_status().counters["edge_filled_bytes"]
        eventually(lambda: edge_blocks(client, [fixed]) == 4, "the edge serves it")
        assert edge_status().counters["edge_filled_bytes"] == filled
        site.json("edges", "pin", "--remove", *prefix, tenant="alpha")
        eventually(lambda: edge_status().pinned_bytes == 0, "the edge unpins it")


def test_a_hung_stopped_or_killed_edge_fails_no_read(site: Site) -> None:
    cluster, prompts = site.cluster, [Prompt.draw(2, 12, seed) for seed in range(20)]
    (first,), second = cluster.edges, cluster.add_edge()
    with site.client(namespace="failing") as client:
        for prompt in prompts:
            warm(client, prompt)
        assert all(edge.status.blocks for edge in site.edges())
        hits = [client.lookup(prompt.tokens, budget_s=TIMEOUT_S) for prompt in prompts]
        cluster.kill(second)
        for hit, prompt in zip(hits, prompts, strict=True):
            assert client.fetch(hit, deadline_s=TIMEOUT_S).tokens == len(prompt.tokens)
        eventually(lambda: edge_blocks(client, prompts) == 40, "the other edge takes over")
        (edge,) = site.edges()
        with site.direct(edge, "failing", prompts[0]) as lookup:
            assert lookup() == 2
            cluster.pause(first)
            edge_blocks(client, prompts)
            client.delete(prompts[0].tokens)
            eventually(lambda: not client.topology().edges, "its lease ends")
            cluster.resume(first)
            while (answer := lookup()) != 0:
                assert answer == "UNAVAILABLE"
        warm(client, prompts[1])
        cluster.remove_edge(second)
        cluster.remove_edge(first)
        assert site.edges() == []  # at once, not by expiry
        assert edge_blocks(client, prompts[1:]) == 0
    cluster.add_edge()


def test_an_edge_that_is_cut_off_stops_serving(site: Site) -> None:
    cluster, (edge,) = site.cluster, site.edges()
    names = [member.name for member in cluster.members]

    def dropped_blocks() -> int:
        return sum(one.status.counters.get("edge_dropped_blocks", 0) for one in site.edges())

    with site.client(namespace="cut", policy=NamespacePolicy(replicas=3)) as client:
        prompt = warm(client, Prompt.draw(2, 13))
        with site.direct(edge, "cut", prompt) as lookup:
            for name in names:
                cluster.pause(name)
            try:
                eventually(lambda: lookup() == "UNAVAILABLE", "the lease ends")
                assert http_status(f"{edge.status.http_url}/readyz")[0] == 503
            finally:
                for name in names:
                    cluster.resume(name)
            assert eventually(lookup, "it returns", holds=lambda got: got != "UNAVAILABLE") == 0
            eventually(lambda: lookup() == 2, "it fills again")
            # A node that restarts may have acknowledged deletes that the edge never read.
            before = eventually(dropped_blocks, "the edge is listed")
            cluster.kill(names[0])
            cluster.restart(names[0])
            eventually(lambda: dropped_blocks() > before, "the edge drops the shard's blocks")


def test_the_core_demotes_offloaded_blocks_and_slots_can_move(tmp_path: Path) -> None:
    prompts = [Prompt.draw(1, 14, seed, fingerprint=LARGE) for seed in range(60)]
    with (
        new_site(
            tmp_path, cold=True, zones=1, shards=2, spare_shards=1, memory_bytes=16 * MIB
        ) as site,
        site.client(fingerprint=LARGE) as client,
    ):
        for prompt in prompts:
            store(client, prompt)

        def core_bytes() -> int:
            for prompt in prompts[:16]:
                client.lookup(prompt.tokens, lease_s=0)
            return client.status()[0].used_bytes

        eventually(core_bytes, "demotion", holds=lambda used: used <= 14 * MIB)
        assert client.status()[0].blocks == len(prompts)
        site.admin(lambda admin: admin.shards.rebalance(add=[1], weights={0: 4}))
        eventually(
            lambda: site.admin(lambda admin: admin.shards.moves()),
            "the slots have moved",
            holds=lambda moves: moves.moved == moves.slots,
        )
        assert client.status()[1].blocks
        for prompt in prompts[16:40]:
            client.delete(warm(client, prompt).tokens)
        eventually(
            lambda: not any(client.lookup(p.tokens, budget_s=TIMEOUT_S) for p in prompts[16:40]),
            "the deletes of both shards arrive",
        )
        site.offload(0)
        rest = prompts[:16] + prompts[40:]
        eventually(lambda: edge_blocks(client, rest) == 0, "the core has everything")
