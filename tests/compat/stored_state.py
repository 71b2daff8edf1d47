"""A small cluster and its content, for testing that released data stays readable.

`pin.py` runs it with a release's code to write the content, and the tests with today's to read it.
"""

import contextlib
import dataclasses
import hashlib
import io
import json
import os
import subprocess
import sys
import urllib.request
from pathlib import Path

import numpy as np
from prometheus_client.parser import text_string_to_metric_families

from kvorum.cli.main import run
from kvorum.client import Client, ClientSettings, Fingerprint, NamespacePolicy
from kvorum.tools.local.ports import free_ports
from tests.integration.support.release import RELEASES

VARIANTS = (
    "embedded", "etcd", "remote", "log", "restored", "drives", "hosts", "fleet", "fleet-log",
    "single", "bundles", "recovered", "recovered-log",
)  # fmt: skip
"""How the state is stored. "restored" is a backup, and a name with "log" has no snapshots."""
# Member addresses are part of the stored state, so they are fixed. The ports are below the
# ephemeral range, and each release and variant has its own loopback address.
PORTS = {"a": 17411, "b": 17412, "c": 17413}
HOST_PORTS = {"host-0": 17414, "host-1": 17415}
HOST_DRIVES = ("drive0", "drive1")
ADMIN_TOKEN = "a" * 16
FILE_PRICE = 0.015
TIMEOUT_S = 30
NAMESPACES = [(tier, codec) for tier in ("strong", "eventual") for codec in ("raw", "lossless")]
VALUES = {"inline": 100, "payload": 20_000}
KEPT, DELETED = 0, 1
FINGERPRINT = Fingerprint(
    model="compat", weights_revision="1", tokenizer="none", adapter="none", kv_dtype="float16",
    layout="LKHTD", layers=2, kv_heads=2, head_size=16, rope="none", tp_size=1, pp_size=1,
    cp_size=1, block_tokens=16, codec_class="lossless",
)  # fmt: skip
# Snapshots normally take 10,000 entries or more; this changes when they are written, not how.
EARLY_SNAPSHOTS = """
from functools import partialmethod
from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.etcd.settings import EtcdSettings
for cls in EmbeddedSettings, EtcdSettings:
    cls.__init__ = partialmethod(cls.__init__, snapshot_entries=8, keep_entries=0)
"""
_MAIN = "from kvorum.cli.main import main; main()"
_OFFLINE = (
    "version", "check", "init", "certs", "machines", "analyze", "chaos", "plan",
    "autoscale simulate",
)  # fmt: skip


def value(name):
    return (name.encode() * VALUES[name])[: VALUES[name]]


def prompt(number):
    """Return the tokens and compressible KV of two blocks."""
    noise = np.frombuffer(hashlib.shake_256(bytes([number])).digest(8192), "<u2")
    kv = ((noise & 0x80FF) | 0x3800).view("<f2").reshape(2, 2, 2, 32, 16)
    return list(range(number, number + 32)), kv


@dataclasses.dataclass
class Cluster:
    """The three nodes whose files are in `directory`. Node "a" serves HTTP and RESP."""

    directory: Path
    release: str
    variant: str
    http_port: int = 0
    resp_port: int = 0
    nodes: dict = dataclasses.field(default_factory=dict)

    @property
    def host(self):
        number = 100 if self.variant == "commands" else VARIANTS.index(self.variant) + 1
        return f"127.84.{list(RELEASES).index(self.release)}.{number}"

    @property
    def endpoints(self):
        return [f"{self.host}:{port}" for port in PORTS.values()]

    def write_cluster_file(self, key_secret="0" * 64):
        text = 'format = 1\n[cluster]\nname = "compat"\nepoch = 1\n'
        if self.variant == "restored":  # the others keep the default placement
            text += f"cross_zone_price = {FILE_PRICE}\n"
        text += "[secrets]\n"
        text += f'key_secret = "{key_secret}"\npeer_token = "{"p" * 16}"\n'
        text += f'admin_token = "{ADMIN_TOKEN}"\n'
        for name, address in zip(PORTS, self.endpoints, strict=True):
            text += f'[[members]]\nname = "{name}"\nzone = "{name}"\nshard = 0\n'
            text += f'address = "{address}"\n'
        (self.directory / "cluster.toml").write_text(text)

    @contextlib.contextmanager
    def running(self, etcd=None, prelude="", drives=("cold",), node_flags=""):
        """Run the nodes, and drain them at the end. `node_flags` may contain `{name}`."""
        self.http_port, self.resp_port = free_ports(2)
        with contextlib.ExitStack() as stack:
            nodes = []
            for name in PORTS:
                flags = f"node --cluster cluster.toml --name {name} --drain-s 2 "
                flags += node_flags.format(name=name)
                flags += f" --state-dir {name}/state"
                if drives:
                    cold_dir = ",".join(f"{name}/{drive}" for drive in drives)
                    flags += f" --cold-dir {cold_dir} --cold-max {64 * len(drives)}MiB"
                if self.variant == "remote":
                    flags += f" --memory 16MiB --cold-store {(self.directory / 'remote').as_uri()}"
                else:
                    flags += " --memory 64MiB"
                if name == "a":
                    flags += f" --http-listen {self.host}:{self.http_port}"
                    flags += f" --resp-port {self.resp_port}"
                if etcd:
                    flags += f" --consensus etcd --etcd-endpoints {etcd}"
                program = ["-c", prelude + _MAIN] if prelude else ["-m", "kvorum.cli.main"]
                command = [sys.executable, *program, *flags.split()]
                node = subprocess.Popen(command, cwd=self.directory, stdout=subprocess.PIPE)
                nodes.append(stack.enter_context(node))
                stack.callback(node.terminate)
            stack.callback(lambda: [node.terminate() for node in nodes])  # drain them together
            for node in nodes:
                assert node.stdout.readline().startswith(b"ready")
            self.nodes = dict(zip(PORTS, nodes, strict=True))
            self.run_json("health --wait 2m", check=True)
            yield self

    def stop(self, name):
        self.nodes[name].terminate()
        self.nodes[name].wait()

    @contextlib.contextmanager
    def running_host(self, name, token_file=None):
        """Run a host node, and yield a copy of the cluster whose HTTP requests go to it."""
        (http_port,) = free_ports(1)
        cold_dir = ",".join(f"{name}/{drive}" for drive in HOST_DRIVES)
        flags = f"host --name {name} --zone a --memory 64MiB"
        if token_file:
            flags += f" --join {','.join(self.endpoints)} --host-token-file {token_file}"
        else:
            flags += " --cluster cluster.toml"
        flags += f" --address {self.host}:{HOST_PORTS[name]} --http-listen {self.host}:{http_port}"
        flags += f" --state-dir {name}/state --cold-dir {cold_dir} --cold-max 128MiB"
        command = [sys.executable, "-m", "kvorum.cli.main", *flags.split()]
        with subprocess.Popen(command, cwd=self.directory, stdout=subprocess.PIPE) as node:
            try:
                assert node.stdout.readline().startswith(b"ready")
                yield dataclasses.replace(self, http_port=http_port)
            finally:
                node.terminate()

    @contextlib.contextmanager
    def connected(self, tier, codec, *, create=False, history=None):
        with Client(
            self.endpoints,
            namespace=f"{tier}-{codec}",
            fingerprint=FINGERPRINT,
            zone="a",
            policy=NamespacePolicy(tier=tier, codec=codec),
            create=create,
            settings=ClientSettings(history=history),
        ) as client:
            client.connect(TIMEOUT_S)
            yield client

    def run_json(self, command, *, check=False):
        """Return what `kvorum COMMAND --json` prints."""
        flags = [*command.split(), "--json"]
        if not command.startswith(_OFFLINE):
            flags += ["--timeout", str(TIMEOUT_S)]
            if "--endpoint" not in flags:
                flags += ["--endpoint", ",".join(self.endpoints)]
        if command.startswith("drain "):  # the nodes' own limit is short, for a quick shutdown
            flags += ["--for", str(TIMEOUT_S)]
        output = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
        with contextlib.chdir(self.directory), contextlib.redirect_stdout(output):
            status = run(flags)
        assert not (check and status), f"{command}: {output.buffer.getvalue()}"
        return json.loads(output.buffer.getvalue())

    def output_shape(self, command):
        """Return the shape of a command's output, or of the response to "GET /PATH"."""
        if command.startswith("up "):  # runs until it is stopped
            flags = [sys.executable, "-c", _MAIN, *command.split(), "--json"]
            environment = os.environ | {"KVORUM_NODE_UNIX_DIR": ""}  # not the machine's /run/kvorum
            with subprocess.Popen(
                flags, cwd=self.directory, env=environment, stdout=subprocess.PIPE
            ) as process:
                line = process.stdout.readline()
                process.terminate()
            return shape(json.loads(line))
        if not command.startswith("GET "):
            return shape(self.run_json(command, check="absent" not in command))
        url = f"http://{self.host}:{self.http_port}{command.removeprefix('GET ')}"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.addheaders = [("Authorization", f"Bearer {ADMIN_TOKEN}")]
        with opener.open(url, timeout=TIMEOUT_S) as response:
            body, kind = response.read().decode(), response.headers.get_content_type()
        if command == "GET /metrics":  # the labels that every series has
            samples = (s for family in text_string_to_metric_families(body) for s in family.samples)
            return dict.fromkeys(sorted(set.intersection(*(set(s.labels) for s in samples))))
        return shape(json.loads(body)) if kind == "application/json" else kind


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
