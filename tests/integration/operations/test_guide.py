"""The operations guide works as written, on real processes with mutual TLS."""

import json
from contextlib import closing

import pytest

from kvorum.client import Client, ClientSettings, NamespacePolicy, Tls
from tests.integration.operations.guide import Shell, sections
from tests.integration.operations.traffic import Traffic
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

LIVE = ("Add shards", "Add a tenant", "Rotate certificates", "Rotate tokens", "Remove shards")
REPAIRS = ("Restart or upgrade", "Change an address", "Lose a zone", "Replace a disk")
OTHERS = ("Cap a tenant", "Check a worker's host", "Find a slow node", "Explain a miss")
HOST = "Add a host node"
RECOVERY = ("Back up and restore", "Lose two zones")


@pytest.fixture
def shell(tmp_path):
    with closing(Shell(tmp_path)) as started:
        started.section("Deploy")
        yield started


def credentials(shell, folder="prod"):
    prod = shell.directory / folder
    tls = Tls.from_files(
        ca=prod / "ca.pem", cert=prod / "clients/alpha.pem", key=prod / "clients/alpha.key"
    )
    return {"tls": tls, "token": prod / "tenants/alpha.token"}


def test_every_section_with_commands_is_run():
    assert list(sections()) == ["Deploy", *LIVE, *REPAIRS, *OTHERS, HOST, *RECOVERY]


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(1200)
@pytest.mark.usefixtures("short_timers")
@pytest.mark.release
def test_live_changes_fail_no_request_and_lose_no_write(shell):
    shell.run("cp -r prod before")
    pids = shell.run("cat *.pid")
    with Traffic(shell.address(7411), **credentials(shell)) as traffic:
        output = {}
        for title in LIVE:
            rounds = traffic.rounds
            output[title] = shell.section(title)
            assert traffic.rounds > rounds, title
            assert not traffic.failures, f"{title}: {traffic.failures}"
    assert traffic.failures == []
    assert "10922 of 10922 slots moved" in output["Add shards"]
    assert "gamma" in output["Add a tenant"]
    assert shell.run("cat *-0.pid") == pids
    shards = json.loads(shell.run("kvorum shards list --json"))["shards"]
    assert [(one["shard"], one["slots"]) for one in shards] == [(0, 16384)]
    for revoked in (
        'kvorum get hello.txt -o - --token "$(cat before/tenants/alpha.token)"',
        'kvorum put hello.txt --token "$(cat prod/tenants/gamma.token)"',
        "kvorum tenant list --cluster before/cluster.toml",
    ):
        assert "UNAUTHENTICATED" in shell.run(f"! {revoked}")
    assert "UNAVAILABLE" in shell.run("! kvorum status --timeout 2 --tls-ca before/ca.pem")


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.release
def test_repairs_keep_the_cache_and_recovery_keeps_strong_data(shell):
    """One client keeps running throughout, with a copy of its first credentials."""
    prompts = [Prompt.draw(2, number) for number in range(100)]
    shell.run("cp prod/tenants/beta.token revoked.token; kvorum tenant rotate beta --overlap 0")
    shell.run("kvorum tenant rotate alpha --overlap 0 --output prod/tenants/alpha.token")
    shell.run('export KVORUM_TOKEN="$(cat prod/tenants/alpha.token)"; cp -r prod worker')
    with Client(
        shell.address(7411), namespace="kv", fingerprint=TENSORS, **credentials(shell, "worker")
    ) as client:
        client.connect(TIMEOUT_S)
        for prompt in prompts:
            store(client, prompt)
        for title in REPAIRS:
            shell.section(title)
            kept = sum(same_kv(load(client, one.tokens), one) for one in prompts)
            assert kept == len(prompts), title
        assert shell.address(7420) in {node.address for node in client.topology().nodes}
        quotas, doctor, status, explanation = map(shell.section, OTHERS)
        assert "beta may hold at most 2.0 GiB" in quotas
        assert "ok   selftest" in doctor
        assert "latency" in status
        assert "INVALIDATED" in explanation
        assert same_kv(load(client, prompts[0].tokens), prompts[0])
        shell.section(HOST)
        _, rescue = map(shell.section, RECOVERY)
        assert "may be lost" in rescue
        eventually(
            lambda: client.store(prompts[0].tokens, prompts[0].kv), "the client stores again"
        )
        assert same_kv(load(client, prompts[0].tokens), prompts[0])
        assert shell.address(7420) not in {node.address for node in client.topology().nodes}
    assert "UNAUTHENTICATED" in shell.run('! kvorum put hello.txt --token "$(cat revoked.token)"')


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.release
def test_a_host_and_its_engine_follow_a_recovery_without_the_old_blocks(shell):
    old, new = Prompt.draw(2, 1), Prompt.draw(2, 2)
    shell.run("cp -r prod worker")
    shell.section(HOST)
    with Client(
        shell.address(7411),
        namespace="kv",
        fingerprint=TENSORS,
        policy=NamespacePolicy(locality="host", host_lease_s=3_600),
        settings=ClientSettings(host="gpu-0"),
        **credentials(shell, "worker"),
    ) as client:
        client.connect(TIMEOUT_S)

        def is_stored_on_host(prompt):
            client.store(prompt.tokens, prompt.kv)
            blocks = client.lookup(prompt.tokens, budget_s=TIMEOUT_S).blocks
            return {node for block in blocks for node in block.nodes} == {"gpu-0"}

        eventually(lambda: is_stored_on_host(old))
        _, rescue = map(shell.section, RECOVERY)
        assert "need this cluster's host token: gpu-0" in rescue
        assert "the members refuse this host" in shell.run("cat gpu-0.log")
        eventually(lambda: is_stored_on_host(new), deadline_s=60)
        assert not client.lookup(old.tokens, budget_s=TIMEOUT_S)
        assert not client.delete(new.tokens).unconfirmed
