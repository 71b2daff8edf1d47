"""Writes `tests/compat/vVERSION` with the code of that release.

Add the release's commit to `RELEASES` in `tests/integration/support/release.py`, then run

    .venv/bin/python -m tests.compat.pin VERSION

It installs the release into an environment of its own, and pins its stored formats and the surface
that its user docs show. It needs `etcd`, `helm`, and the packages that `make test-all` installs.
The generators follow the current code and read the checkout's chart and API reference, so pin a
release before the code moves on.
"""

import asyncio
import contextlib
import dataclasses
import json
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
import time
import venv
from pathlib import Path
from unittest import mock

import aetcd
import numpy as np

import kvorum.client
from kvorum.client import Client, NamedValues
from kvorum.tools.local.ports import free_ports
from tests.compat import (
    documented,
    pin_inputs,
    stored_0_2,
    stored_0_3,
    stored_0_4,
    stored_0_5,
    stored_0_6,
    stored_0_7,
    stored_0_8,
    surface,
)
from tests.compat import stored_state as state
from tests.integration.support.release import RELEASES, REPOSITORY, extract_release

_BLOCK = "--namespace tokens --tokens 1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16"
COMMANDS = [
    *(f"GET {path}" for path in ("/", "/livez", "/readyz", "/safe-to-stop", "/metrics")),
    "GET /status.json",
    "version",
    "put cluster.toml --name file",
    "get file -o copy",
    "lookup file",
    "get absent -o copy",
    f"put cluster.toml {_BLOCK}",
    f"get -o copy {_BLOCK}",
    f"lookup {_BLOCK}",
    f"pin --name system {_BLOCK}",
    "pins",
    "unpin system",
    f"erase --user {stored_0_8.USERS[stored_0_8.FOR_COMMAND]} --token {stored_0_2.TOKEN}",
    "named put name cluster.toml",
    "named get name",
    "named list",
    "named delete name",
    "status",
    "namespace list",
    "namespace show files",
    "namespace update files --ttl 60",
    "namespace invalidate files",
    "namespace delete files --yes",
    "quota set default 1GiB --cluster cluster.toml",
    "quota list --cluster cluster.toml",
    "shards list",
    "shards rebalance --dry-run --cluster cluster.toml",
    "shards status --cluster cluster.toml",
    "check history.jsonl",
    f"explain {_BLOCK}",
    f"edges pin {_BLOCK}",
    "edges list --cluster cluster.toml",
    "edges offload 0 --cluster cluster.toml",
    "health",
    "selftest",
    "usage --cluster cluster.toml",
    "usage set-price 2/1M --tenant default --cluster cluster.toml",
    "usage prices --cluster cluster.toml",
    "usage remove-price --tenant default --cluster cluster.toml",
    f"usage add-hot new --tenant default {_BLOCK} --cluster cluster.toml",
    "usage hot-pool --cluster cluster.toml",
    "usage remove-hot new --tenant default --namespace tokens --cluster cluster.toml",
    "tenant add new --cluster cluster.toml",
    "tenant rotate new --cluster cluster.toml",
    "tenant list --cluster cluster.toml",
    "tenant remove new --cluster cluster.toml",
    "token rotate admin --cluster cluster.toml",
    "backup new-backup --cluster cluster.toml",
    "backup new-backup --verify",
    "restore new-backup --cluster cluster.toml",
    "shards throttle 64MiB --cluster cluster.toml",
    "shards cancel --cluster cluster.toml",
    "autoscale status --cluster cluster.toml",
    "autoscale advise --window 0.1s --cluster cluster.toml",
    "autoscale simulate --trace trace.csv",
    "autoscale reset --cluster cluster.toml",
    "up --port 0 --zones 1 --memory 64MiB --resp 0",
    "up --state-dir single --port 0 --memory 64MiB",
    "init prod --tenant alpha",
    "init fleet --gpu-host gpu-1.example.com,gpu-2.example.com,gpu-3.example.com",
    "certs issue fleet --gpu-host gpu-4.example.com",
    "machines replace fleet gpu-4.example.com gpu-5.example.com",
    "machines remove fleet gpu-5.example.com",
    "certs issue prod --client new",
    "certs list prod",
    "certs add-ca prod",
    "certs renew prod",
    "certs drop-ca prod",
    "analyze requests.jsonl",
    "chaos list",
    "doctor --zone a",
    "plan config.json",
    "plan config.json --pinned-tokens 1000",
    "prices --gpu-price 3 --cluster cluster.toml",
    "prices --reset --cluster cluster.toml",
    "drain c --cluster cluster.toml",
]
"""Run in this order."""
HOST_COMMANDS = [
    *(f"GET {path}" for path in ("/livez", "/readyz", "/metrics")),
    "status",
    f"health {stored_0_5.HOST} --ready",
    "selftest",
    "doctor --zone a",
    "up --port 0 --zones 1 --hosts 1 --memory 64MiB",
    "namespace show host",
    "namespace list",
    "token rotate host --cluster cluster.toml",
]
"""Run in a cluster with a host node, which gets the HTTP requests."""
FLEET_COMMANDS = ["status", "GET /status.json", f"drain {stored_0_6.HOST} --cluster cluster.toml"]
"""Run in a cluster with a host node and an audit ledger."""
NO_SOCKET_DIRECTORY = mock.patch("kvorum.client.cluster.home.SOCKET_DIRECTORY", "")
"""On a machine with `/run/kvorum`, a namespace without a locality would be on the hosts."""
_MODEL_CONFIG = {
    "model_type": "llama",
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_attention_heads": 32,
    "num_hidden_layers": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
}


def _populate(cluster):
    if cluster.variant in {"embedded", "log"}:
        for writer in (*stored_0_2.WRITERS, *stored_0_3.WRITERS, *stored_0_8.WRITERS):
            writer(cluster)
    history = str(cluster.directory / "history.jsonl")
    for tier, codec in state.NAMESPACES:
        with cluster.connected(tier, codec, create=True, history=history) as client:
            for number in (state.KEPT, state.DELETED):
                assert client.store(*state.prompt(number)).stored == 2
            assert client.fetch(client.lookup(state.prompt(state.KEPT)[0], budget_s=5)).tokens == 32
            client.delete(state.prompt(state.DELETED)[0])
            if (tier, codec) == ("strong", "raw"):
                for name in state.VALUES:
                    NamedValues(client).put(name, b"overwritten")
                    NamedValues(client).put(name, state.value(name))
    if cluster.variant == "remote":  # blocks leave the arena only under memory pressure
        wide = dataclasses.replace(state.FINGERPRINT, head_size=4096)
        with Client(cluster.endpoints, namespace="filler", fingerprint=wide) as client:
            for number in range(64):
                client.store([number] * 16, np.zeros((2, 2, 2, 16, 4096), "<f2"))
                time.sleep(0.1)
    if cluster.variant == "log":
        stored_0_8.write_backup(cluster)
    time.sleep(2)  # for replication and snapshots


async def _dump_etcd(port):
    async with aetcd.Client("127.0.0.1", port) as client:
        items = await client.get_prefix(b"kvorum/")
    return {item.key.decode(): item.value.hex() for item in items if not item.lease}


def _write_variant(cluster):
    directory, etcd = cluster.directory, None
    (directory / "remote").mkdir()
    with contextlib.ExitStack() as stack:
        if cluster.variant == "etcd":
            port, peer_port = free_ports(2)
            etcd, data = f"127.0.0.1:{port}", stack.enter_context(tempfile.TemporaryDirectory())
            flags = f"etcd --data-dir {data} --listen-peer-urls http://127.0.0.1:{peer_port}"
            flags += f" --listen-client-urls http://{etcd} --advertise-client-urls http://{etcd}"
            stack.callback(stack.enter_context(subprocess.Popen(flags.split())).terminate)
        with cluster.running(etcd, "" if cluster.variant == "log" else state.EARLY_SNAPSHOTS):
            _populate(cluster)
        if cluster.variant == "remote":
            for path in [*directory.glob("*/cold"), *directory.glob("remote/*/n-filler")]:
                shutil.rmtree(path)
        if etcd:
            (directory / "etcd.json").write_text(json.dumps(asyncio.run(_dump_etcd(port))))


def _anonymous(info):
    return info.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


def _write_shapes(path, cluster, commands, docs):
    shapes = {command: docs.select_keys(cluster.output_shape(command)) for command in commands}
    lines = [f"{json.dumps(command)}: {json.dumps(shape)}" for command, shape in shapes.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def _write_state(target, release, root, docs):
    clusters = {name: state.Cluster(root / name, release, name) for name in state.VARIANTS}
    for cluster in clusters.values():
        cluster.directory.mkdir()
        if cluster.variant not in {"single", "bundles"}:
            cluster.write_cluster_file()
    cli = clusters["embedded"]
    requests = [{"prompt": f"Time: {second}\n" + "Returns are free. " * 50} for second in (1, 2, 2)]
    (cli.directory / "requests.jsonl").write_text("\n".join(map(json.dumps, requests)))
    (cli.directory / "trace.csv").write_text("".join(f"{60 * n},{n % 7}\n" for n in range(30)))
    (cli.directory / "config.json").write_text(json.dumps(_MODEL_CONFIG))
    for name in ("embedded", "etcd", "remote", "log"):  # "log" writes the backup of "restored"
        _write_variant(clusters[name])
    stored_0_4.write(clusters["drives"])
    stored_0_5.write(clusters["hosts"])
    stored_0_6.write(clusters["fleet"], state.EARLY_SNAPSHOTS)
    stored_0_6.write(clusters["fleet-log"], "")
    stored_0_7.write_single_host(clusters["single"])
    stored_0_7.write_bundles(clusters["bundles"])
    stored_0_8.write_recovered(clusters["recovered"], state.EARLY_SNAPSHOTS)
    stored_0_8.write_recovered(clusters["recovered-log"], "")
    with tarfile.open(target / "state.tar.xz", "w:xz") as archive:
        for name in clusters:
            archive.add(root / name, name, filter=_anonymous)
    with cli.running():
        _write_shapes(target / "json_output.json", cli, COMMANDS, docs)
    with clusters["hosts"].running() as members, members.running_host(stored_0_5.HOST) as cluster:
        _write_shapes(target / "json_output_hosts.json", cluster, HOST_COMMANDS, docs)
    fleet = clusters["fleet"]
    with fleet.running(), fleet.running_host(stored_0_6.HOST, stored_0_6.HOST_TOKEN_FILE):
        _write_shapes(target / "json_output_fleet.json", fleet, FLEET_COMMANDS, docs)


def write(release, source):
    """Run in the environment of the release, whose files are in `source`."""
    installed = Path(kvorum.client.__file__)
    assert installed.is_relative_to(sys.prefix), f"{installed} is not in {sys.prefix}"
    target = Path(__file__).with_name(f"v{release}")
    target.mkdir(exist_ok=True)
    docs = documented.UserDocs(source)
    api = {name: surface.describe_name(name) for name in documented.python_names(source)}
    surface.write_snapshot(target / "api.txt", api)
    for file, describe in surface.SNAPSHOTS.items():
        shown = {name: line for name, line in describe().items() if docs.shows(name)}
        surface.write_snapshot(target / file, shown)
    pin_inputs.write(target / "inputs", release, source)
    anonymous = mock.patch("socket.gethostname", return_value="host")  # histories contain it
    with tempfile.TemporaryDirectory() as directory, anonymous, NO_SOCKET_DIRECTORY:
        _write_state(target, release, Path(directory), docs)


def _install(source, directory):
    """Install the release into a new environment, which borrows all other packages from this one.

    Python reads no `.pth` file in a borrowed directory, so it does not find this checkout's code.
    """
    venv.create(directory)
    python = directory / "bin/python"
    pip = [sys.executable, "-m", "pip", "--python", python]
    subprocess.run([*pip, "install", "--quiet", "--no-deps", source], check=True)
    (packages,) = directory.glob("lib/*/site-packages")
    (packages / "borrowed.pth").write_text(sysconfig.get_path("purelib"))
    return python


def main(release, source=None):
    if source:
        write(release, Path(source))
        return
    assert release in RELEASES, f"unknown release {release}: add it to RELEASES"
    with tempfile.TemporaryDirectory() as directory:
        extract_release(Path(directory), release)
        source = Path(directory, "release")
        python = _install(source, Path(directory, "venv"))
        subprocess.run([python, "-m", __spec__.name, release, source], cwd=REPOSITORY, check=True)
        buf = [Path(sys.executable).with_name("buf"), "build", "--exclude-source-info"]
        output = Path(__file__).with_name(f"v{release}") / "proto.binpb"
        subprocess.run([*buf, "--output", output, source / "proto"], check=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
