"""A second tenant comes to running nodes: its blocks stay private, and the first is not harmed."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from kvorum.client import NamespacePolicy
from kvorum.placement.cluster_file import ClusterFile
from kvorum.tools.local.node_process import NodeProcess
from kvorum.tools.local.ports import free_ports
from tests.integration.cli.commands import call, command
from tests.integration.hosts.fleet import MIB, MODEL, is_restored, new_fleet, prompt_of
from tests.integration.support.prompts import TIMEOUT_S, load, same_kv, store
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def open_arena(node_pid):
    """Open the file that a node's clients map, as a client that never unmaps it would."""
    links = sorted(Path(f"/proc/{node_pid}/fd").iterdir(), key=lambda link: int(link.name))
    return next(link for link in links if "kvorum-arena" in os.path.realpath(link)).open("rb")


def contents(file):
    return os.pread(file.fileno(), 256 * MIB, 0)


def mapped_arenas():
    return Path("/proc/self/maps").read_text().count("kvorum-arena")


@pytest.mark.parametrize("holder", ["host-0", "kvorum-a-0", "kvorum-edge-0"])
def test_a_mapped_arena_is_replaced_under_traffic(tmp_path, holder):
    settings = {"hosts": int(holder == "host-0"), "zones": 1}
    options = {"fingerprint": MODEL}
    if holder != "host-0":
        options["policy"] = NamespacePolicy(replicas=1)
    kept, secret, done = prompt_of(8, 1), prompt_of(8, 2), threading.Event()
    mapped_before = mapped_arenas()

    def traffic(client):
        for seed in range(10, 50):
            prompt = prompt_of(2, seed)
            client.store(prompt.tokens, prompt.kv, deadline_s=TIMEOUT_S)
            for one in (prompt, kept):
                fetched = load(client, one.tokens)
                assert not fetched.tokens or same_kv(fetched, one)
            if done.wait(0.01):
                return

    with new_fleet(tmp_path, **settings) as fleet, ExitStack() as stack:
        if holder == "kvorum-edge-0":
            fleet.cluster.add_edge()
            fleet.offload(1)
        pid = fleet.cluster.process(holder).pid
        first = stack.enter_context(fleet.client(**options))
        store(first, kept)
        old = stack.enter_context(open_arena(pid))
        sample = kept.kv[0, 0, 0, :4].tobytes()
        eventually(lambda: is_restored(first, kept) and sample in contents(old))
        eventually(lambda: is_restored(first, kept) and mapped_arenas() > mapped_before)

        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(traffic, first)
            token = fleet.admin(lambda admin: admin.credentials.add_tenant("beta")).token
            second = stack.enter_context(fleet.client(token=token, **options))
            eventually(lambda: not second.store(secret.tokens, secret.kv).refused)
            done.set()
            running.result()

        sample = secret.kv[0, 0, 0, :4].tobytes()
        new = stack.enter_context(open_arena(pid))
        eventually(lambda: is_restored(second, secret) and sample in contents(new))
        assert sample not in contents(old)
        eventually(lambda: is_restored(first, kept))
        eventually(lambda: mapped_arenas() == mapped_before, "the client unmaps the old arena")
        (data,) = psutil.Process(pid).children()
        inode = f" {os.fstat(old.fileno()).st_ino} "
        for process in (pid, data.pid):
            assert inode not in Path(f"/proc/{process}/maps").read_text()


def kvorum(line, bundle="c/clients/admin.bundle"):
    return call(*line.split(), variables={"KVORUM_BUNDLE": bundle})


def reads(bundle):
    return kvorum("get value -o -", bundle).out == "of the first team"


@pytest.fixture
def open_cluster(tmp_path, monkeypatch):
    """A member with TLS whose first tenant has no token, as `kvorum init` of 0.7.0 made it."""
    monkeypatch.chdir(tmp_path)
    member = f"--member=n,a,0,127.0.0.1:{free_ports(1)[0]}"
    assert call("init", "c", member, "--gpu-host=localhost").code == 0
    file = Path("c/cluster.toml")
    file.write_text(replace(ClusterFile.parse(file.read_text()), tenants=()).render())
    for path in Path("c").glob("*/default.*"):
        path.unlink()
    assert call("certs", "renew", "c").code == 0
    tls = ("--tls-ca=c/ca.pem", "--tls-cert=c/nodes/n.pem", "--tls-key=c/nodes/n.key")
    flags = (f"--cluster={file}", "--name=n", "--memory=64MiB", "--state-dir=state", *tls)
    node = NodeProcess("n", command("node", *flags), tmp_path / "n.log")
    node.start()
    try:
        assert kvorum("health --wait 1m").code == 0
        yield
    finally:
        node.kill()


@pytest.mark.usefixtures("open_cluster")
def test_a_cluster_without_tokens_gets_them_while_it_serves():
    Path("old.bundle").write_bytes(Path("c/bundles/localhost.bundle").read_bytes())
    Path("value").write_text("of the first team")
    assert kvorum("put value", "old.bundle").code == 0
    assert "tenant rotate default" in kvorum("tenant add beta").err
    assert kvorum("tenant rotate default --overlap 30d").code == 0
    assert reads("old.bundle")
    assert reads("c/bundles/localhost.bundle")
    assert kvorum("tenant list --json").value["last_call_without_token_s"] is not None
    assert kvorum("tenant add beta").code == 2
    assert kvorum("tenant rotate default --finish").code == 0
    assert not reads("old.bundle")

    added = kvorum("tenant add beta --quota 8MiB")
    assert added.out == Path("c/tenants/beta.token").read_text()
    assert "socket" in added.err
    assert not reads("c/clients/beta.bundle")
    assert kvorum("put value --namespace own", "c/clients/beta.bundle").code == 0
    beta, default = kvorum("quota list --json").value["tenants"]
    assert (beta["quota_bytes"], default["quota_bytes"]) == (8 * MIB, 0)
    assert min(beta["used_bytes"], default["used_bytes"]) > 0
    assert "beta/own" in kvorum("status").out
    assert "files" not in kvorum("status", "c/clients/beta.bundle").out

    for principal in ("tenant rotate default", "token rotate admin"):
        assert kvorum(f"{principal} --overlap 0").code == 0
    assert call("certs", "renew", "c").code == 0
    assert reads("c/bundles/localhost.bundle")
    assert reads("c/clients/admin.bundle")
    assert kvorum("tenant list").code == 0
