"""Backup, restore, recovery from one zone and strong-tier quotas, on real processes."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from kvorum.cli import LocalCluster
from kvorum.client import Client, NamedValues, NamespacePolicy, Tls
from kvorum.core.errors import QuotaError
from kvorum.core.layout import BlockLayout
from kvorum.tools.local.node_process import NodeProcess
from kvorum.tools.local.ports import free_ports
from tests.integration.cli.commands import MIB, SMALL, Called, call, command
from tests.integration.cold_servers import s3_bucket
from tests.integration.node.rig import OPAQUE, TENSORS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

TIMEOUT_S = 60.0
TOKENS = {"alpha": "alpha-token-0123456789", "beta": "beta-token-0123456789"}
STRONG = NamespacePolicy(tier="strong")
RANKS = replace(TENSORS, tp_size=2)
PROMPTS = 20
VALUES = {"empty": b"", "large": random.Random(0).randbytes(3 * MIB + 1)} | {
    f"name/{number}": b"%d" % number for number in range(30)
}


@dataclass(frozen=True)
class Site:
    """A running cluster, as its operator and its tenants reach it."""

    endpoints: Sequence[str]
    flags: Sequence[str]
    tls: Tls | None = None

    def run(self, *args: str, code: int = 0) -> Called:
        called = call(*args, *self.flags, endpoints=self.endpoints)
        assert called.code == code, called
        return called

    def client(self, tenant: str, name: str, **options: Any) -> Client:
        options = {"fingerprint": OPAQUE, "policy": STRONG, **options}
        client = Client(
            self.endpoints, namespace=name, token=TOKENS[tenant], tls=self.tls, **options
        )
        client.connect(timeout_s=TIMEOUT_S)
        return client


def site_of(cluster: LocalCluster) -> Site:
    site = Site(cluster.endpoints, ["--cluster", str(cluster.cluster_file)])
    site.run("health", "--wait", "50s")
    return site


@contextmanager
def new_site(directory: Path, shards: int, *flags: str) -> Iterator[Site]:
    """Run a cluster from `kvorum init`, with one zone and mutual TLS."""
    ports = free_ports(shards)
    members = [f"--member=n{at},a,{at},127.0.0.1:{port}" for at, port in enumerate(ports)]
    assert call("init", str(directory), *members, *flags).code == 0

    def credentials(name: str) -> list[str]:
        files = {"cluster": "cluster.toml", "tls-ca": "ca.pem"}
        files |= {"tls-cert": f"{name}.pem", "tls-key": f"{name}.key"}
        return [f"--{flag}={directory / file}" for flag, file in files.items()]

    with ExitStack() as stack:
        for name in (f"n{at}" for at in range(shards)):
            own = [f"--name={name}", "--memory=64MiB", f"--state-dir={directory / name}"]
            line = command("node", *own, *credentials(f"nodes/{name}"))
            process = NodeProcess(name, line, directory / f"{name}.log")
            process.start()
            stack.callback(process.kill)
        client = directory / "clients" / "admin"
        tls = Tls.from_files(
            ca=directory / "ca.pem", cert=client.with_suffix(".pem"), key=client.with_suffix(".key")
        )
        site = Site([f"127.0.0.1:{ports[0]}"], credentials("clients/admin"), tls)
        site.run("health", "--wait", "50s")
        yield site


def blocks(number: int) -> list[bytes]:
    size = MIB if number < 10 else 1_000  # more than one page
    return [random.Random(2 * number + index).randbytes(size) for index in range(2)]


def rank_kv(part: int) -> np.ndarray[Any, Any]:
    return np.full(BlockLayout.of(RANKS).sequence_shape(2), part + 1, np.float16)


def fill(site: Site) -> int:
    """Store blocks, values and a block of two ranks; return the highest version."""
    for part in range(2):
        with site.client("beta", "ranks", fingerprint=RANKS, part=part, writer="w") as client:
            client.store([1] * 32, rank_kv(part), deadline_s=TIMEOUT_S)
    with site.client("alpha", "data") as client:
        for number in range(PROMPTS):
            assert client.store([number] * 32, blocks(number), deadline_s=TIMEOUT_S)
        NamedValues(client).put("deleted", b"x")
        NamedValues(client).delete("deleted")
        return max(NamedValues(client).put(name, value).version for name, value in VALUES.items())


def check(site: Site, old_version: int) -> None:
    """Read back what `fill` stored."""
    for part in range(2):
        with site.client("beta", "ranks", fingerprint=RANKS, part=part, writer="r") as client:
            target = np.zeros_like(rank_kv(part))
            client.fetch(client.lookup([1] * 32, budget_s=5.0), into=target, deadline_s=TIMEOUT_S)
            assert np.array_equal(target, rank_kv(part))
    with site.client("alpha", "data", create=False) as client:
        for number in range(PROMPTS):
            hit = client.lookup([number] * 32, budget_s=5.0)
            assert client.fetch(hit, deadline_s=TIMEOUT_S).blocks == blocks(number)
        assert NamedValues(client).get("deleted") is None
        for name, value in VALUES.items():
            found = NamedValues(client).get(name)
            assert found is not None
            assert (found.value, found.version > old_version) == (value, True)


def test_a_backup_to_s3_during_a_migration_restores_into_another_layout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = replace(SMALL, zones=1, shards=2, spare_shards=1, tenants=TOKENS)
    with s3_bucket(monkeypatch) as url, LocalCluster(settings) as cluster:
        source = site_of(cluster)
        version = fill(source)
        with source.client("alpha", "data") as client:
            NamedValues(client).put("lasting", b"x", ttl_s=3_600)
        source.run("quota", "set", "alpha", "1MiB")  # less than it holds
        source.run("namespace", "update", "ranks", "--tenant", "beta", "--quota", "1")
        source.run("shards", "add", "1", "--throttle", "8MiB")
        taken = source.run("backup", url, "--throttle", "2MiB", "--json").value
        assert taken["losses"] == []
        assert "not empty" in source.run("backup", url, code=2).err
        assert call("backup", url, "--verify").code == 0
        with new_site(tmp_path, 3, f"--key-secret-from={cluster.cluster_file}") as target:
            cluster.stop()
            first = target.run("restore", url, "--json").value
            assert (first["tenants"], first["namespaces"]) == (2, 2)
            assert first["stored"] == 2 * PROMPTS + 2 + len(VALUES) + 1
            check(target, version)
            with target.client("alpha", "data") as client:
                assert NamedValues(client).put("name/1", b"!").applied
                assert target.run("restore", url, "--json").value["stored"] == 0
                assert getattr(NamedValues(client).get("name/1"), "value", None) == b"!"
            assert target.run("quota", "list", "--json").value["quotas"] == {"alpha": MIB}
            shown = target.run("namespace", "show", "ranks", "--tenant", "beta", "--json")
            assert shown.value["policy"]["quota_bytes"] == 1


def test_one_surviving_zone_is_recovered_and_the_losses_are_stated(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    with LocalCluster(replace(SMALL, tenants=TOKENS)) as cluster:
        source = site_of(cluster)
        version = fill(source)
        with source.client("alpha", "data") as client:
            NamedValues(client).put("brief", b"x", ttl_s=3_600)
        source.run("usage", "set-price", "2.50/1M")
        prices = source.run("usage", "prices").out
        cluster.restart("kvorum-c-0")  # once it is ready, it has everything
        source.run("health", "--wait", "50s")
        cluster.kill_zone("a")
        cluster.kill_zone("b")
        refused = source.run("backup", str(backup), "--timeout", "1s", code=4)
        assert "--from-survivors" in refused.err
        tenant = ("--token", TOKENS["alpha"], "--from-survivors")
        denied = call("backup", str(backup), *tenant, endpoints=cluster.endpoints)
        assert "PERMISSION_DENIED" in denied.err
        taken = source.run("backup", str(backup), "--from-survivors")
        assert "may be lost: writes and deletes in shard 0 that kvorum-c-0" in taken.out
        old_file = tmp_path / "old.toml"
        old_file.write_text(cluster.cluster_file.read_text())
    with new_site(tmp_path / "other", 1) as other:
        assert "another key_secret" in other.run("restore", str(backup), code=1).err
    with new_site(tmp_path / "new", 2, f"--key-secret-from={old_file}") as target:
        last = max(backup.glob("page-*"))
        whole = last.read_bytes()
        last.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
        assert last.name in target.run("restore", str(backup), code=1).err
        assert "alpha" not in target.run("tenant", "list").out
        last.write_bytes(whole)
        assert "may be lost" in target.run("restore", str(backup)).out
        assert target.run("usage", "prices").out == prices
        check(target, version)
    assert json.loads((backup / "manifest.json").read_text())["backup"]["summary"]["missing"] == 0


def test_a_quota_counts_and_caps_both_tiers() -> None:
    with LocalCluster(replace(SMALL, tenants=TOKENS)) as cluster:
        site = site_of(cluster)
        site.run("quota", "set", "beta", "2MiB")
        data = [bytes(256 << 10)]
        with site.client("beta", "one") as one, site.client("beta", "two") as two:
            assert NamedValues(one).put("value", bytes(MIB - 5)).applied
            results = [two.store([number] * 16, data, deadline_s=TIMEOUT_S) for number in range(6)]
            assert [result.stored for result in results] == [1, 1, 1, 1, 0, 0]
            assert isinstance(results[-1].blocks[0].error, QuotaError)
            with pytest.raises(QuotaError, match="tenant beta"):
                NamedValues(one).put("more", b"x")
            used = {use.name: use.used_bytes for use in one.status()[0].namespaces}
            assert used == {"one": MIB, "two": MIB}
            with site.client("beta", "cache", policy=NamespacePolicy()) as cache:
                end_s = time.monotonic() + TIMEOUT_S
                while cache.store([round(time.monotonic() * 1000) % 2**31] * 16, [b"x"]).stored:
                    assert time.monotonic() < end_s
                assert NamedValues(one).delete("value").applied
                while not cache.store([7] * 16, data):
                    assert time.monotonic() < end_s
            assert two.store([9] * 16, data, deadline_s=TIMEOUT_S).stored == 1
        with site.client("alpha", "one") as other:
            assert NamedValues(other).put("value", bytes(3 * MIB)).applied
            site.run("namespace", "update", "one", "--tenant", "alpha", "--quota", "1MiB")
            with pytest.raises(QuotaError, match="namespace one"):
                NamedValues(other).put("more", b"x")
        theirs = ("namespace", "list", "--tenant", "alpha", "--token", TOKENS["beta"])
        assert "PERMISSION_DENIED" in call(*theirs, endpoints=cluster.endpoints).err
