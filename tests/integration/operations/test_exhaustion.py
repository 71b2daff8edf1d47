"""Nodes report exhausted disk, descriptors or memory and expired certificates, and stay usable."""

import asyncio
import datetime as dt
import os
import socket
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import grpc.aio
import pytest
import trustme

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.commands.status.command import report
from kvorum.client import Client, ClientSettings, NamedValues, NamespacePolicy, Tls
from kvorum.core.errors import ArenaFullError, QuotaError, UnavailableError
from kvorum.core.parsing.values import split_address
from kvorum.node.config import load_config
from kvorum.node.control.memory_budget import bound_bytes, limits_of
from kvorum.tools.chaos.faults import disk_full
from kvorum.tools.chaos.target_cluster import Capability, LocalTargetCluster
from kvorum.tools.processes import family
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.usage import admin_token, with_admin
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

MIB = 1 << 20


def connect(cluster, tier="strong", **options):
    policy = NamespacePolicy(tier=tier)
    client = Client(
        cluster.endpoints, namespace=tier, fingerprint=TENSORS, policy=policy, **options
    )
    client.connect(TIMEOUT_S)
    return client


def problems(client):
    return "; ".join(report(client.topology(), client.status())["problems"])


def counters(client, name):
    return [node.counters.get(name) for node in client.status()]


def leaders(client):
    nodes = client.status()
    return {node.info.name for node in nodes for one in node.groups if one.role == "leader"}


def readiness(url):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"{url}/readyz", timeout=30) as response:
            return response.read().decode().strip()
    except urllib.error.HTTPError as error:
        with error:
            return error.read().decode()


@pytest.fixture
def small_disks(tmp_path):
    if reason := disk_full.missing():
        pytest.skip(reason)
    settings = LocalSettings(memory_bytes=32 * MIB, directory=tmp_path, drain_s=1)
    with LocalTargetCluster(settings, frozenset({Capability.DISKS})) as target:
        yield target


def test_a_leader_with_a_low_disk_hands_over_and_recovers(small_disks):
    with connect(small_disks.cluster) as client:
        name = min(leaders(client))
        small_disks.disk(name).fill(50 * MIB)
        eventually(lambda: f"{name}: the disk" in problems(client), "the disk is reported")
        eventually(lambda: name not in leaders(client), "leadership has moved")
        prompt = Prompt.draw(2, 1)
        store(client, prompt)
        assert same_kv(load(client, prompt.tokens), prompt)
        small_disks.disk(name).free()
        eventually(lambda: not problems(client), "the cluster is healthy")


def test_with_every_disk_full_an_operator_frees_space_and_revokes_a_token(small_disks):
    cluster = small_disks.cluster

    def administer(work):
        return with_admin(cluster.endpoints, admin_token(cluster), work)

    administer(lambda admin: admin.credentials.add_tenant("leaked"))
    with connect(cluster) as client:
        values, prompt = NamedValues(client), Prompt.draw(2, 1)
        store(client, prompt)
        values.put("old", b"value")
        for member in cluster.members:
            small_disks.disk(member.name).fill()
        eventually(lambda: counters(client, "disk_low") == [1, 1, 1], "all disks are reported")

        def is_refused():
            try:
                return not values.put("new", b"value")
            except ArenaFullError:
                return True

        eventually(is_refused, "growth is refused")
        other = Prompt.draw(2, 2)
        assert not client.store(other.tokens, other.kv)
        for number in range(60):  # more than the last page of each log holds
            values.delete(f"absent-{number}")
            administer(lambda admin, number=number: admin.set_quota("leaked", MIB + number))
        assert values.delete("old").applied
        assert client.delete(prompt.tokens) == 2
        administer(lambda admin: admin.credentials.remove_tenant("leaked"))
        assert not any(one.halted for node in client.status() for one in node.groups)


def test_refused_writes_leave_no_payload(tmp_path):
    with (
        LocalCluster(LocalSettings(memory_bytes=32 * MIB, directory=tmp_path)) as cluster,
        connect(cluster) as client,
    ):
        values = NamedValues(client)
        values.put("name", b"small")
        for _ in range(5):
            assert not values.put("name", os.urandom(100_000), if_absent=True).applied
        eventually(
            lambda: counters(client, "strong_payloads") == [0, 0, 0],
            "payloads are gone",
            deadline_s=30,
        )


def test_idle_connections_leave_room_for_probes_and_operators(tmp_path):
    settings = LocalSettings(
        memory_bytes=16 * MIB,
        directory=tmp_path,
        wrap=lambda _, command: ["prlimit", "--nofile=256", *command],
    )
    with LocalCluster(settings) as cluster, connect(cluster) as client, ExitStack() as stack:
        urls = [node.http_url for node in client.status()]
        for address in cluster.endpoints:
            for _ in range(250):
                stack.enter_context(socket.create_connection(split_address(address)))
        eventually(lambda: "connections are being closed" in problems(client), "it is reported")
        assert list(map(readiness, urls)) == ["ok"] * 3
        eventually(
            lambda: with_admin(cluster.endpoints, admin_token(cluster), lambda new: new.health()),
            "a new admin client reaches every node",
            holds=lambda nodes: not any(node.not_ready for node in nodes),
            tolerate=UnavailableError,  # while the nodes are still closing connections
            deadline_s=10,  # before gRPC's handshake timeout closes the idle connections
        )
        store(client, Prompt.draw(2, 1))


def test_a_node_is_not_ready_until_its_expired_certificate_is_replaced(tmp_path):
    authority, pem, ca = trustme.CA(), tmp_path / "node.pem", tmp_path / "ca.pem"

    def issue(seconds):
        until = dt.datetime.now(dt.UTC) + dt.timedelta(seconds=seconds)
        issued = authority.issue_cert("127.0.0.1", "kvorum-a-0", not_after=until)
        issued.private_key_and_cert_chain_pem.write_to_path(tmp_path / "new.pem")
        (tmp_path / "new.pem").replace(pem)

    authority.cert_pem.write_to_path(ca)
    issue(3_600)
    flags = {"tls-ca": str(ca), "tls-cert": str(pem), "tls-key": str(pem)}
    settings = LocalSettings(zones=1, memory_bytes=16 * MIB, directory=tmp_path, node_flags=flags)
    with LocalCluster(settings) as cluster:
        with connect(cluster, tls=Tls.from_files(ca=ca, cert=pem, key=pem)) as client:
            (url,) = (node.http_url for node in client.status())
        issue(15)
        eventually(lambda: "has expired" in readiness(url), "the expiry is reported", deadline_s=60)
        issue(3_600)
        eventually(lambda: readiness(url) == "ok", "the node is ready")


def test_a_corrupt_log_names_its_group_and_the_remedy_works(tmp_path):
    with (
        LocalCluster(LocalSettings(memory_bytes=16 * MIB, directory=tmp_path)) as cluster,
        connect(cluster) as client,
    ):
        for number in range(50):
            NamedValues(client).put(str(number), b"value")
        name = cluster.members[2].name
        cluster.kill(name)
        (log,) = (path for path in tmp_path.rglob("shard/log-*.wal") if name in str(path))
        with log.open("r+b") as file:
            file.seek(log.stat().st_size // 2)
            file.write(b"corrupt")
        with pytest.raises(UnavailableError):
            cluster.restart(name)
        assert "cannot open group shard-0" in cluster.process(name).tail_text()
        log.parent.rename(tmp_path / "moved")
        cluster.restart(name)
        eventually(lambda: not problems(client), "the cluster is healthy", deadline_s=90)


def test_a_node_is_not_safe_to_stop_if_smaller_peers_cannot_hold_its_blocks(tmp_path):
    def wrap(name, command):
        return [*command, "--memory=64MiB"] if name == "kvorum-a-0" else command

    def reasons():
        (node,) = with_admin(cluster.endpoints, None, lambda admin: admin.health("kvorum-a-0"))
        return "; ".join(node.not_safe_to_stop)

    settings = LocalSettings(memory_bytes=4 * MIB, directory=tmp_path, wrap=wrap)
    with LocalCluster(settings) as cluster, connect(cluster, "eventual", zone="a") as client:
        eventually(lambda: not reasons(), "an empty node is safe to stop")
        for number in range(10_000):
            store(client, Prompt.draw(2, number))
            if number % 10 == 0 and client.status()[0].used_bytes > 5 * MIB:
                break
        eventually(lambda: "a smaller peer cannot hold" in reasons(), "the peers are too small")


def charged_bytes(pid):
    """Return the memory of a node that a cgroup cannot reclaim."""
    texts = [Path(f"/proc/{one}/smaps_rollup").read_text() for one in family(pid)]
    rows = [line.split() for text in texts for line in text.splitlines()]
    return 1024 * sum(int(row[1]) for row in rows if row[0] in ("Pss_Anon:", "Pss_Shmem:"))


@pytest.mark.alone
@pytest.mark.timeout(600)
@pytest.mark.fresh_processes
@pytest.mark.release
def test_a_node_stays_within_its_memory_limit_with_every_consumer_at_its_limit(tmp_path):
    """The limit is that of the chart's smallest pod, which is far below the formula's bound."""
    flags = {"memory": "127MiB", "staging-max": "0", "memory-limit": "544MiB"}
    config = load_config({"name": "n"} | {k.replace("-", "_"): v for k, v in flags.items()})
    limits = limits_of(config)
    settings = LocalSettings(zones=1, directory=tmp_path, node_flags=flags)
    with (
        LocalCluster(settings) as cluster,
        connect(cluster) as strong,
        connect(cluster, "eventual", settings=ClientSettings(transport="grpc")) as eventual,
        ThreadPoolExecutor(32) as pool,
    ):
        values, pid = NamedValues(strong), cluster.process(cluster.members[0].name).pid
        large = os.urandom(16 * MIB)
        values.put("large", large)
        with pytest.raises(QuotaError, match="memory_limit"):
            list(pool.map(lambda at: values.put(str(at), os.urandom(16_000)), range(3_000)))
        assert counters(strong, "strong_state_bytes")[0] < limits.strong_state_bytes + MIB
        assert "the strong tier is full" in problems(strong)

        def transfer(number):
            prompt = Prompt.draw(256, number)
            eventual.store(prompt.tokens, prompt.kv)
            load(eventual, prompt.tokens)
            if number % 16 == 0:
                assert values.get("large").value == large
            return charged_bytes(pid)

        async def with_idle_clients():
            options = [("grpc.use_local_subchannel_pool", 1)]
            channels = [
                grpc.aio.insecure_channel(cluster.endpoints[0], options)
                for _ in range(4 * limits.clients)
            ]
            for channel in channels:
                await channel.channel_ready()
            try:
                return await asyncio.to_thread(lambda: max(pool.map(transfer, range(256))))
            finally:
                for channel in channels:
                    await channel.close()

        peak = asyncio.run(with_idle_clients())
        assert counters(strong, "evicted_blocks")[0]
        assert "connections are being closed" in problems(strong)
        assert peak < config.memory_limit < bound_bytes(config, *limits)
        assert values.delete("0").applied
