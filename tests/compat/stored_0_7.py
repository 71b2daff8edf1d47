"""Writes and checks what release 0.7.0 introduced.

The variant "single" is a state directory of `kvorum up`, with a drive whose blocks the host node
has compressed. "bundles" is a directory of `kvorum init`, with `machines.toml` and its bundles.
"""

import contextlib
import dataclasses
import hashlib
import json
import os
import subprocess
import sys
import tomllib
from unittest import mock

import numpy as np

from kvorum.client import Client, ClientSettings, NamedValues, NamespacePolicy
from kvorum.core.config.bundle import Bundle
from kvorum.core.fingerprint import opaque_fingerprint
from tests.compat.stored_state import FINGERPRINT, PORTS, TIMEOUT_S, prompt
from tests.integration.support.settling import eventually

HOST = "host-0"
ELEMENT_TYPES = ("bfloat16", "float16", "float32")
BLOCKS, BLOCK_BYTES = 2, 1 << 16
TOKENS = np.arange(128 * BLOCKS)
KEPT, PINNED, DELETED = range(3)
GPU_HOSTS = ("gpu-1.example.com", "gpu-2.example.com", "gpu-3.example.com")
LATER_MEMBER = "later,a,1,later.example.com:7411"
VALID_FOR = "3650d"
"""The maximum. The checks of bundles fail once the certificates have expired, ten years on."""
_ORIGIN = "origin"
"""The file with the directory in which the state was written. Its settings have absolute paths."""


def _blocks(element_type):
    """Return words with few distinct upper bytes, which compress as KV does."""
    noise = hashlib.shake_256(element_type.encode()).digest(BLOCKS * BLOCK_BYTES)
    words = (np.frombuffer(noise, "<u2") & 0x81FF) | 0x3800
    return [block.tobytes() for block in words.reshape(BLOCKS, -1)]


@contextlib.contextmanager
def single_host(directory, *flags):
    """Run `kvorum up` on the state in `directory`, and yield what it announces."""
    command = [sys.executable, "-m", "kvorum.cli.main", "up", "--state-dir=state", "--port=0"]
    environment = os.environ | {"KVORUM_NODE_UNIX_DIR": ""}  # not the machine's /run/kvorum
    with subprocess.Popen(
        [*command, "--json", *flags], cwd=directory, env=environment, stdout=subprocess.PIPE
    ) as process:
        try:
            announcement = json.loads(process.stdout.readline())
            assert announcement.get("ready"), announcement
            yield announcement
        finally:
            process.terminate()


@contextlib.contextmanager
def _client(single, namespace, *, create=False):
    options = {"fingerprint": FINGERPRINT, "settings": ClientSettings(host=HOST)}
    if namespace in ELEMENT_TYPES:
        options["fingerprint"] = opaque_fingerprint(namespace)
        options["settings"] = ClientSettings(host=HOST, element_type=namespace)
        options["policy"] = NamespacePolicy(codec="lossless", locality="host")
    if namespace == "strong":
        options["policy"] = NamespacePolicy(tier="strong")
    with Client(single["endpoints"], namespace=namespace, create=create, **options) as client:
        client.connect(TIMEOUT_S)
        yield client


def _on_single_host(cluster, single, command):
    flags = f"--cluster state/cluster.toml --endpoint {single['endpoints'][0]}"
    return cluster.run_json(f"{command} {flags}", check=True)


def write_single_host(cluster):
    directory = cluster.directory
    (directory / "drive").mkdir()
    (directory / _ORIGIN).write_text(str(directory))
    with single_host(directory, "--memory=64MiB", "--drive=drive", "--disk=128MiB") as single:
        for element_type in ELEMENT_TYPES:
            with _client(single, element_type, create=True) as client:
                assert client.store(TOKENS, _blocks(element_type)).stored == BLOCKS
        with _client(single, "chat", create=True) as client:
            for number in (KEPT, PINNED, DELETED):
                assert client.store(*prompt(number)).stored == 2
            assert client.pin(prompt(PINNED)[0]) == 2
            client.delete(prompt(DELETED)[0])
        with _client(single, "strong", create=True) as client:
            NamedValues(client).put("name", b"value")
        _on_single_host(cluster, single, "backup backup")
        eventually(lambda: _disk_saved_bytes(cluster, single), "compressed records")
    on_drive = b"".join(path.read_bytes() for path in directory.glob("drive/kvorum/*.seg"))
    for element_type in ELEMENT_TYPES:
        for block in _blocks(element_type):
            assert block[:64] not in on_drive, f"a block of {element_type} is not compressed"
    for log in directory.glob("state/*.log"):
        log.unlink()


def _disk_saved_bytes(cluster, single):
    compression = _on_single_host(cluster, single, "status")["compression"]
    return compression and compression["disk"] and compression["disk"]["saved_bytes"]


def relocate(directory):
    """Point the settings at the directory into which the state was extracted."""
    origin = (directory / _ORIGIN).read_text()
    for path in (directory / "state/node.toml", directory / "state/host.toml"):
        path.write_text(path.read_text().replace(origin, str(directory)))


def check_sizes(cluster, single):
    (host,) = _on_single_host(cluster, single, "status")["hosts"]
    assert host["arena_bytes"] == 64 << 20


def check_compressed_blocks(cluster, single):
    """The arena starts empty, so they come from the drive."""
    for element_type in ELEMENT_TYPES:
        with _client(single, element_type) as client:
            hit = eventually(
                lambda: client.lookup(TOKENS, budget_s=TIMEOUT_S),
                f"the blocks of {element_type}",
                holds=lambda hit: hit.tokens == len(TOKENS),
            )
            fetched = client.fetch(hit, deadline_s=TIMEOUT_S)
            assert list(map(bytes, fetched.blocks)) == _blocks(element_type)
    eventually(lambda: _disk_saved_bytes(cluster, single), "the host's next report")


def check_blocks_and_pins(_cluster, single):
    with _client(single, "chat") as client:
        for number in (KEPT, PINNED):
            tokens, kv = prompt(number)
            fetched = client.fetch(client.lookup(tokens, budget_s=TIMEOUT_S), deadline_s=TIMEOUT_S)
            assert fetched.kv.tobytes() == kv.tobytes()
        assert client.lookup(prompt(DELETED)[0], budget_s=TIMEOUT_S).tokens == 0
        eventually(lambda: all(block.pinned for block in client.stat(prompt(PINNED)[0])), "the pin")


def check_named_value(_cluster, single):
    with _client(single, "strong") as client:
        assert NamedValues(client).get("name").value == b"value"


SINGLE_HOST_CHECKS = (
    check_sizes,
    check_compressed_blocks,
    check_blocks_and_pins,
    check_named_value,
)


def check_hosts_of_the_backup(cluster):
    """A new cluster with the same `key_secret` reports the backup's host as absent."""
    directory = cluster.directory / "recovered"
    directory.mkdir()
    secrets = tomllib.loads((cluster.directory / "state/cluster.toml").read_text())["secrets"]
    recovered = dataclasses.replace(cluster, directory=directory)
    recovered.write_cluster_file(secrets["key_secret"])
    with recovered.running():
        restored = recovered.run_json("restore ../backup --cluster cluster.toml", check=True)
    assert restored["absent_hosts"] == [HOST]


def write_bundles(cluster):
    """The members run on loopback, so that a client can use its bundle."""
    members = zip(PORTS, cluster.endpoints, strict=True)
    flags = " ".join(f"--member {name},{name},0,{address}" for name, address in members)
    for command in (
        f"init prod {flags} --tenant alpha --gpu-host {','.join(GPU_HOSTS[:2])}",
        f"certs issue prod --gpu-host {GPU_HOSTS[2]} --zone b",
        f"certs issue prod --member {LATER_MEMBER}",
    ):
        cluster.run_json(f"{command} --valid-for {VALID_FOR}", check=True)


def _bundles(prod):
    return {path.name: tomllib.loads(path.read_text()) for path in prod.glob("*/*.bundle")}


def check_machines(cluster):
    """A new machine makes the command write every bundle again, from `machines.toml`."""
    prod = cluster.directory / "prod"
    before = _bundles(prod)
    assert before.keys() >= {"gpu-1.bundle", "gpu-3.bundle", "later.bundle", "admin.bundle"}
    for path in prod.glob("*/*.bundle"):
        path.unlink()
    cluster.run_json("certs issue prod --gpu-host gpu-4.example.com --valid-for 1d", check=True)
    after = _bundles(prod)
    assert after.keys() == {*before, "gpu-4.bundle"}
    for name, bundle in before.items():
        for role in bundle.keys() & {"member", "host", "client"}:
            assert bundle[role].items() <= after[name][role].items(), f"{role} of {name}"


def check_bundles(cluster):
    """Members start with the keys in their bundles, and an engine needs only its own."""
    directory = cluster.directory
    bundles = {
        path.stem: Bundle.parse(path.read_bytes(), "bundle")
        for path in directory.glob("prod/*/*.bundle")
    }
    assert (bundles["gpu-3"].host.zone, bundles["later"].member.shard) == ("b", 1)
    (directory / "cluster.toml").write_text(bundles["a"].member.cluster_file)
    (directory / "ca.pem").write_text(bundles["a"].ca)
    for name in PORTS:
        (directory / f"{name}.pem").write_text(bundles[name].member.cert)
        (directory / f"{name}.key").write_text(bundles[name].member.key)
    tls = "--tls-ca ca.pem --tls-cert {name}.pem --tls-key {name}.key"
    with (
        mock.patch.dict(os.environ, KVORUM_BUNDLE=str(directory / "prod/bundles/gpu-1.bundle")),
        cluster.running(node_flags=tls),
        Client(namespace="chat", fingerprint=FINGERPRINT) as client,
    ):
        client.connect(TIMEOUT_S)
        assert client.store(*prompt(KEPT), deadline_s=TIMEOUT_S).stored == 2
