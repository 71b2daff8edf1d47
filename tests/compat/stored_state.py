"""A small cluster and its content, for testing that released data stays readable.

Run this file with a release's Python to write that release's fixtures:

    OLD_VENV/bin/python tests/compat/stored_state.py tests/compat/v0.1.0

It uses only the public API, so the same code reads the data back in the current version.
"""

import asyncio
import contextlib
import dataclasses
import hashlib
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

import numpy as np

from kvorum.client import Client, ClientSettings, Fingerprint, NamedValues, NamespacePolicy

# Member addresses are part of the stored state, so they are fixed. The ports are below the
# ephemeral range, and each test variant has its own loopback address.
HOSTS = {name: f"127.84.0.{n}" for n, name in enumerate(("embedded", "etcd", "remote", "cli"), 1)}
PORTS = {"a": 17411, "b": 17412, "c": 17413}
NAMESPACES = [(tier, codec) for tier in ("strong", "eventual") for codec in ("raw", "lossless")]
VALUES = {"inline": 100, "payload": 20_000}
KEPT, DELETED = 0, 1
FINGERPRINT = Fingerprint(
    model="compat", weights_revision="1", tokenizer="none", adapter="none", kv_dtype="float16",
    layout="LKHTD", layers=2, kv_heads=2, head_size=16, rope="none", tp_size=1, pp_size=1,
    cp_size=1, block_tokens=16, codec_class="lossless",
)  # fmt: skip
COMMANDS = [
    "version",
    "put cluster.toml --name file",
    "get file -o copy",
    "lookup file",
    "get absent -o copy",
    "put cluster.toml --namespace tokens --tokens 1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16",
    "get -o copy --namespace tokens --tokens 1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16",
    "lookup --namespace tokens --tokens 1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16",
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
    "drain c --cluster cluster.toml",
]
_MAIN = "from kvorum.cli.main import main; main()"
# Snapshots normally take 10,000 entries or more; this changes when they are written, not how.
_EARLY_SNAPSHOTS = """
from functools import partialmethod
from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.etcd.settings import EtcdSettings
for cls in EmbeddedSettings, EtcdSettings:
    cls.__init__ = partialmethod(cls.__init__, snapshot_entries=8, keep_entries=0)
"""


def endpoints(variant):
    return [f"{HOSTS[variant]}:{port}" for port in PORTS.values()]


def value(name):
    return (name.encode() * VALUES[name])[: VALUES[name]]


def prompt(number):
    """Return the tokens and compressible KV of two blocks."""
    noise = np.frombuffer(hashlib.shake_256(bytes([number])).digest(8192), "<u2")
    kv = ((noise & 0x80FF) | 0x3800).view("<f2").reshape(2, 2, 2, 32, 16)
    return list(range(number, number + 32)), kv


@contextlib.contextmanager
def running(directory, variant, etcd=None, prelude=""):
    """Run the three nodes of `directory`, and drain them at the end."""
    with contextlib.ExitStack() as stack:
        nodes = []
        for name in PORTS:
            flags = f"node --cluster cluster.toml --name {name} --memory 16MiB --drain-s 2"
            flags += f" --state-dir {name}/state --cold-dir {name}/cold --cold-max 64MiB"
            if variant == "remote":
                flags += f" --cold-store {(directory / 'remote').as_uri()}"
            if etcd:
                flags += f" --consensus etcd --etcd-endpoints {etcd}"
            command = [sys.executable, "-c", prelude + _MAIN, *flags.split()]
            node = subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE)
            nodes.append(stack.enter_context(node))
        for node in nodes:
            stack.callback(node.terminate)
        for node in nodes:
            assert node.stdout.readline().startswith(b"ready")
        yield


@contextlib.contextmanager
def connected(variant, tier, codec, *, create=False, history=None):
    with Client(
        endpoints(variant),
        namespace=f"{tier}-{codec}",
        fingerprint=FINGERPRINT,
        zone="a",
        policy=NamespacePolicy(tier=tier, codec=codec),
        create=create,
        settings=ClientSettings(history=history),
    ) as client:
        client.connect(30)
        yield client


def run_json(directory, variant, command):
    """Return what `kvorum COMMAND --json` prints."""
    flags = [*command.split(), "--json"]
    if flags[0] not in {"version", "check"}:
        flags += ["--endpoint", ",".join(endpoints(variant))]
    command = [sys.executable, "-c", _MAIN, *flags]
    return json.loads(
        subprocess.run(command, cwd=directory, capture_output=True, check=False).stdout
    )


def shape(output):
    """Replace the values of a JSON document by their types, and keep one item of each list."""
    if isinstance(output, dict):
        if output.keys() <= PORTS.keys():  # by zone, and the zones vary
            return {}
        return {key: shape(item) for key, item in output.items()}
    if isinstance(output, list):
        return [shape(item) for item in output[:1]]
    names = {str: "string", bool: "boolean", int: "number", float: "number"}
    return names.get(type(output))


def _populate(directory, variant):
    for tier, codec in NAMESPACES:
        history = str(directory / "history.jsonl")
        with connected(variant, tier, codec, create=True, history=history) as client:
            for number in (KEPT, DELETED):
                assert client.store(*prompt(number)).stored == 2
            assert client.fetch(client.lookup(prompt(KEPT)[0], budget_s=5)).tokens == 32
            client.delete(prompt(DELETED)[0])
            if (tier, codec) == ("strong", "raw"):
                for name in VALUES:
                    NamedValues(client).put(name, b"overwritten")
                    NamedValues(client).put(name, value(name))
    if variant == "remote":  # blocks leave the arena only under memory pressure
        wide = dataclasses.replace(FINGERPRINT, head_size=4096)
        with Client(endpoints(variant), namespace="filler", fingerprint=wide) as client:
            for number in range(64):
                client.store([number] * 16, np.zeros((2, 2, 2, 16, 4096), "<f2"))
                time.sleep(0.1)
    time.sleep(2)  # for replication and snapshots


def _cluster_file(variant):
    text = 'format = 1\n[cluster]\nname = "compat"\nepoch = 1\n[secrets]\n'
    text += f'key_secret = "{"0" * 64}"\npeer_token = "{"p" * 16}"\nadmin_token = "{"a" * 16}"\n'
    for name, address in zip(PORTS, endpoints(variant), strict=True):
        text += f'[[members]]\nname = "{name}"\nzone = "{name}"\nshard = 0\naddress = "{address}"\n'
    return text


async def _dump_etcd(port):
    import aetcd  # noqa: PLC0415  # optional

    async with aetcd.Client("127.0.0.1", port) as client:
        found = await client.get_prefix(b"kvorum/")
    return {item.key.decode(): item.value.hex() for item in found if not item.lease}


def _write_variant(directory, variant):
    directory.mkdir()
    (directory / "cluster.toml").write_text(_cluster_file(variant))
    (directory / "remote").mkdir()
    with contextlib.ExitStack() as stack:
        etcd = None
        if variant == "etcd":
            etcd, data = "127.0.0.1:17379", stack.enter_context(tempfile.TemporaryDirectory())
            flags = f"etcd --data-dir {data} --listen-peer-urls http://127.0.0.1:17380"
            flags += f" --listen-client-urls http://{etcd} --advertise-client-urls http://{etcd}"
            stack.callback(stack.enter_context(subprocess.Popen(flags.split())).terminate)
        with running(directory, variant, etcd, _EARLY_SNAPSHOTS):
            _populate(directory, variant)
        if variant == "remote":
            for path in [*directory.glob("*/cold"), *directory.glob("remote/*/n-filler")]:
                shutil.rmtree(path)
        if etcd:
            (directory / "etcd.json").write_text(json.dumps(asyncio.run(_dump_etcd(17379))))


def _anonymous(info):
    return info.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


def write_fixtures(target):
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        with tarfile.open(target / "state.tar.xz", "w:xz") as archive:
            for variant in HOSTS:
                _write_variant(root / variant, variant)
                archive.add(root / variant, variant, filter=_anonymous)
        with running(root / "cli", "cli"):
            with connected("cli", "strong", "raw"):
                pass
            shapes = {c: shape(run_json(root / "cli", "cli", c)) for c in COMMANDS}
        lines = [f"{json.dumps(command)}: {json.dumps(shapes[command])}" for command in COMMANDS]
        (target / "json_output.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    write_fixtures(Path(sys.argv[1]).resolve())
