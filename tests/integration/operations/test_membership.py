"""Joining, moving and retiring real nodes, and revoking tokens, including what must be refused."""

import asyncio
import subprocess
import sys
import time
from contextlib import contextmanager
from dataclasses import replace

import pytest

from kvorum.client import AsyncAdmin, AsyncClient, AsyncNamedValues, Client, NamespacePolicy
from kvorum.core.errors import InvalidArgumentError, PermissionDeniedError
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import Member
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from kvorum.tools.local.node_process import NodeProcess
from kvorum.tools.local.ports import free_ports
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, store
from tests.integration.support.settling import eventually, eventually_async
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

NODE = (sys.executable, "-m", "kvorum.cli.main", "node", "--memory=16Mi")


@contextmanager
def started(directory, **settings):
    with LocalCluster(LocalSettings(memory_bytes=16 << 20, directory=directory, **settings)) as it:
        yield it


@pytest.fixture
def single(tmp_path):
    with started(tmp_path, zones=1) as cluster:
        yield cluster


def file_of(cluster):
    return ClusterFile.parse(cluster.cluster_file.read_text())


def administer(cluster, work, token=None):
    async def run():
        async with AsyncAdmin(cluster.endpoints, token=token or file_of(cluster).admin_token) as it:
            return await work(it)

    return asyncio.run(run())


def refusal(*flags):
    ended = subprocess.run([*NODE, *flags], capture_output=True, text=True, check=False, timeout=60)
    assert ended.returncode != 0
    return ended.stderr


@pytest.mark.usefixtures("short_timers")
def test_a_node_joins_without_a_cluster_file_and_is_retired(single, tmp_path):
    (tmp_path / "peer.token").write_text(file_of(single).peer_token + "\n")
    (tmp_path / "wrong.token").write_text("x" * 32)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    own = ("--name=new", f"--state-dir={tmp_path / 'new'}")
    join = (*own, f"--join={single.endpoints[0]}", f"--peer-token-file={tmp_path / 'peer.token'}")
    seat = ("--zone=a", "--shard=1", f"--address={address}")
    assert "invalid bearer token" in refusal(
        *join, *seat, f"--peer-token-file={tmp_path}/wrong.token"
    )
    assert "unknown zone x" in refusal(*join, *seat, "--zone=x")
    assert "already has the address" in refusal(*join, *seat, f"--address={single.endpoints[0]}")

    for flags in ((*join, *seat), own):  # after the first start, its state directory is enough
        node = NodeProcess("new", [*NODE, *flags], tmp_path / "new.log")
        try:
            node.start()
            node.wait_ready(time.monotonic() + 60)
            if flags is own:
                with pytest.raises(InvalidArgumentError, match="control group"):
                    administer(single, lambda admin: admin.shards.retire(0))
                assert administer(single, lambda admin: admin.shards.retire(1)) == ("new",)
                assert node.wait(time.monotonic() + 60)
                assert node.returncode == 0
        finally:
            node.kill()
    assert "was retired" in refusal(*join, *seat)
    with pytest.raises(InvalidArgumentError, match="unknown shard 1"):
        administer(single, lambda admin: admin.shards.rebalance(add=[1], dry_run=True))

    (tmp_path / "new" / "stale").mkdir()
    flags = (*join, *seat, "--discard-retired-state=true")
    node = NodeProcess("new", [*NODE, *flags], tmp_path / "new.log")
    try:
        node.start()
        node.wait_ready(time.monotonic() + 60)
        assert not (tmp_path / "new" / "stale").exists()
        assert administer(single, lambda admin: admin.shards.retire(1)) == ("new",)
    finally:
        node.kill()


def test_a_node_that_waits_for_a_seed_handles_sigterm(tmp_path):
    (tmp_path / "peer.token").write_text("x" * 32)
    seed, own = free_ports(2)
    flags = (f"--peer-token-file={tmp_path}/peer.token", f"--state-dir={tmp_path}/new")
    seat = ("--name=new", "--zone=a", "--shard=1", f"--address=127.0.0.1:{own}")
    command = [*NODE, *flags, *seat, f"--join=127.0.0.1:{seed}"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as node:
        assert any("waiting to join" in line for line in node.stderr)
        node.terminate()
        assert "Traceback" not in node.stderr.read()
    assert node.returncode == 0


@pytest.mark.parametrize("has_state_file", [True, False], ids=["current", "upgraded"])
def test_a_grown_cluster_file_cannot_override_the_control_group(single, tmp_path, has_state_file):
    file, state = file_of(single), tmp_path / "state" / "kvorum-a-0"
    single.stop()
    if not has_state_file:
        (state / "cluster").unlink()
    members = (*file.map.members, Member("extra", "a", 1, f"127.0.0.1:{free_ports(1)[0]}"))
    grown = replace(file.map, epoch=10, members=members, slots=SlotMap.even(2))
    (tmp_path / "grown.toml").write_text(replace(file, map=grown).render())
    message = refusal(
        "--name=kvorum-a-0", f"--state-dir={state}", f"--cluster={tmp_path}/grown.toml"
    )
    assert "the epoch is 1, not 10" in message
    assert "8192 slots have another owner" in message


@pytest.mark.parametrize(
    ("shards", "zones"), [(1, "bc"), (2, "abc")], ids=["majority", "all_beside_another_shard"]
)
def test_members_of_the_control_group_move_at_once(tmp_path, shards, zones):
    with started(tmp_path, shards=shards) as cluster:
        for zone in zones:
            cluster.kill(f"kvorum-{zone}-0")
        for zone in zones:
            cluster.move(f"kvorum-{zone}-0")
        with Client(cluster.endpoints[0], namespace="n", fingerprint=TENSORS) as client:
            eventually(
                lambda: {node.address for node in client.topology().nodes},
                "the new addresses",
                holds=lambda addresses: addresses == set(cluster.endpoints),
            )


def test_revocation_ends_open_sessions_and_a_second_tenant_ends_arena_sharing(single):
    def counter():
        return administer(single, lambda admin: admin.status())[0].counters["bulk_arena_shared"]

    prompt, options = Prompt.draw(2, 1), {"namespace": "n", "fingerprint": TENSORS}
    with Client(single.endpoints, **options) as anonymous:
        store(anonymous, prompt)
        shared = counter()
        token = administer(single, lambda admin: admin.credentials.add_tenant("red")).token
        with Client(single.endpoints, token=token, **options) as red:
            assert load(red, prompt.tokens).tokens == 0
            store(red, prompt)
            assert counter() == shared > 0
            with pytest.raises(PermissionDeniedError):
                administer(single, lambda admin: admin.credentials.all(), token)
            with pytest.raises(InvalidArgumentError, match="has 1 namespaces"):
                administer(single, lambda admin: admin.credentials.remove_tenant("red"))
            administer(single, lambda admin: admin.credentials.rotate("red", overlap_s=0))
            assert red.lookup(prompt.tokens, budget_s=TIMEOUT_S).tokens == 0
        assert load(anonymous, prompt.tokens).tokens == len(prompt.tokens)


def test_the_peer_token_replaces_a_lost_admin_token(single):
    peer_token = file_of(single).peer_token
    new = administer(single, lambda it: it.credentials.rotate("@admin", overlap_s=0), peer_token)
    assert administer(single, lambda admin: admin.quotas(), new.token) == {}
    with pytest.raises(PermissionDeniedError):
        administer(single, lambda admin: admin.credentials.add_tenant("red"), peer_token)


def test_an_expired_peer_token_cannot_join_through_a_node_that_still_has_it(single, tmp_path):
    administer(single, lambda admin: admin.credentials.rotate("@peer", overlap_s=0))
    flags = (f"--cluster={single.cluster_file}", f"--state-dir={tmp_path / 'new'}", "--name=new")
    seat = ("--zone=a", "--shard=1", f"--address=127.0.0.1:{free_ports(1)[0]}")
    assert "the peer token has expired" in refusal(*flags, *seat)


def test_a_node_that_waits_for_its_shard_exits_when_it_is_retired(tmp_path):
    with started(tmp_path, zones=2) as cluster:
        flags = (f"--cluster={cluster.cluster_file}", f"--state-dir={tmp_path}/new", "--name=new")
        seat = ("--zone=a", "--shard=1", f"--address=127.0.0.1:{free_ports(1)[0]}")
        node = NodeProcess("new", [*NODE, *flags, *seat], tmp_path / "new.log")
        try:
            node.start()
            eventually(lambda: "no member in zone b" in node.tail(), "the node to wait")
            assert administer(cluster, lambda admin: admin.shards.retire(1)) == ("new",)
            assert node.wait(time.monotonic() + 60)
            assert "was retired" in node.tail()
        finally:
            node.kill()


def test_status_falls_back_to_the_admin_token(tmp_path):
    with started(tmp_path, zones=1, tenants={"red": "r" * 16}) as cluster:
        status = (*NODE[:3], "status", f"--endpoint={cluster.endpoints[0]}")
        codes = [
            subprocess.run([*status, *flags], capture_output=True, check=False).returncode
            for flags in ((), (f"--cluster={cluster.cluster_file}",))
        ]
    assert codes[0] != 0
    assert codes[1] == 0


async def test_a_watch_follows_values_to_a_new_shard(single):
    policy = NamespacePolicy(tier="strong")
    async with (
        AsyncClient(single.endpoints, namespace="n", fingerprint=TENSORS, policy=policy) as client,
        AsyncAdmin(single.endpoints, token=file_of(single).admin_token) as admin,
    ):
        values = AsyncNamedValues(client)
        seen = []

        async def watch():
            async for change in values.watch():
                seen.append(change)  # noqa: PERF401  # read while the watch runs

        async def is_watching():
            await values.put("first", b"x")
            return seen

        watching = asyncio.ensure_future(watch())
        try:
            await eventually_async(is_watching)
            shard = await asyncio.to_thread(single.add_shard)
            # The stream of each shard reports a gap once it is established.
            await eventually_async(lambda: sum(change.missed for change in seen) >= 2, "two gaps")
            await admin.shards.rebalance(add=[shard], weights={0: 7})
            await eventually_async(admin.shards.moves, holds=lambda it: it.moved >= it.slots)
            names = {f"value-{number}" for number in range(64)}
            for name in names:
                await values.put(name, b"x")
            await eventually_async(lambda: not names - {change.name for change in seen}, "changes")
        finally:
            watching.cancel()
