"""Members, host nodes and clients of each release go through a rolling upgrade and a change."""

import json
import os
import subprocess
import sys
from contextlib import closing, contextmanager
from functools import partial

import grpc
import pytest

from kvorum.cli.local.ports import free_ports
from kvorum.node.control.auth import credentials
from tests.integration.operations import host_client
from tests.integration.operations.guide import Shell, sections
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.release import RELEASES, REPOSITORY, extract_release
from tests.integration.support.settling import eventually

*OLDER, NEWEST = RELEASES
WITH_HOSTS = list(RELEASES)[4:]


def old_program(shell, released, name):
    command = [sys.executable, "-m", f"tests.integration.operations.{name}"]
    return subprocess.Popen(
        [*command, shell.address(7411), shell.directory / "prod"],
        cwd=REPOSITORY,
        env=os.environ | {"PYTHONPATH": released},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


class Hosts:
    """Two host nodes, and `engine`, a process of the old release that runs `host_client`."""

    def __init__(self, shell, engine):
        self._shell = shell
        self._engine = engine
        self._ports = dict(zip(("gpu-0", "gpu-1"), free_ports(2), strict=True))

    def start_old(self, released):
        self._start("gpu-0", "gpu-1", python_path=released)
        for number in (1, 2):
            assert self._request(f"store {number} gpu-0") == "gpu-0"
        self._request("pin 20 gpu-0")

    def pin_on_old_host(self):
        self._request("pin 21 gpu-1")

    def check_pins(self):
        """Those of hosts of 0.5.0 reach the members before any host is upgraded."""
        status = "kvorum status --json"

        def pinned_prompts():
            found = json.loads(self._shell.run(status).strip().splitlines()[-1])
            sizes = (sum(x["pinned_bytes"] for x in found[kind]) for kind in ("nodes", "hosts"))
            return [size >> 17 for size in sizes]

        eventually(pinned_prompts, "two copies on both", holds=[4, 4].__eq__, deadline_s=150)

    def replace_all(self):
        """Pins outlive the hosts, and an old client reads them through a new one."""
        eventually(lambda: self._request("load 1 gpu-0") == "gpu-0", "the engine's own host")
        self._request("pin 22 gpu-0")
        self._shell.run("stop gpu-0; stop gpu-1; rm -r cold/gpu-0 state/gpu-0")
        self._start("gpu-0")
        for number in (20, 21, 22):
            eventually(partial(self._request, f"load {number} gpu-0"), holds="gpu-0".__eq__)

    def check_remote_hit(self, number):
        assert self._request(f"store {number} gpu-1") == "gpu-1"
        self._request(f"load {number} gpu-0")

    def upgrade_one(self):
        """Its drive stays readable, and blocks and deletes pass between the two releases."""
        self._shell.run("stop gpu-0")
        self._start("gpu-0")
        self._request("load 1 gpu-0")
        self._request("load 2 gpu-1")
        with self._new_client("gpu-0") as on_new, self._new_client("gpu-1") as on_old:
            assert host_client.store(on_old, 3) == "gpu-1"
            host_client.load(on_new, 3)
            eventually(lambda: self._request("load 3 gpu-0") == "gpu-0", "the engine's own host")
            tokens = host_client.prompt_of(3).tokens
            on_new.delete(tokens)
            eventually(lambda: not on_old.lookup(tokens, budget_s=TIMEOUT_S).tokens, "the delete")

    def use_host_token(self):
        """The old host still copies from the new one, and does not take it for a tenant."""
        shell = self._shell
        assert "has the peer token" in shell.run("cat gpu-0.log")
        shell.run("kvorum token rotate host --output prod/host.token; stop gpu-0")
        self._start(
            "gpu-0", flags=f"--join {shell.address(7411)} --host-token-file prod/host.token"
        )
        self._request("load 1 gpu-0")
        with self._new_client("gpu-0") as on_new, self._new_client("gpu-1") as on_old:
            assert host_client.store(on_new, 4) == "gpu-0"
            host_client.load(on_old, 4)
        shell.run("kvorum health gpu-0 gpu-1 --ready --wait 1m")
        prod = shell.directory / "prod"
        pems = (
            (prod / one).read_bytes() for one in ("ca.pem", "nodes/gpu-0.key", "nodes/gpu-0.pem")
        )
        address, token = f"127.0.0.1:{self._ports['gpu-1']}", (prod / "host.token").read_text()
        with grpc.secure_channel(address, grpc.ssl_channel_credentials(*pems)) as channel:
            hello = channel.unary_unary("/kvorum.v1.BulkService/Hello")
            with pytest.raises(grpc.RpcError, match="invalid bearer token"):
                hello(b"", TIMEOUT_S, credentials(token.strip()))

    def add_first(self):
        """A client from before host nodes keeps the blocks of their namespace on the members."""
        self._start("gpu-0")
        with self._new_client("gpu-0") as client:
            assert host_client.store(client, 1) == "gpu-0"
        assert self._request("store 2").startswith("kvorum-")

    def _start(self, *names, python_path="", flags=""):
        for name in names:
            self._shell.run(f"""
                test -e prod/nodes/{name}.pem ||
                  kvorum certs issue prod --node {name} --host 127.0.0.1
                : >{name}.out
                PYTHONPATH={python_path} kvorum host --name {name} --zone a --drain-s 2 {flags} \\
                  --address 127.0.0.1:{self._ports[name]} --state-dir state/{name} \\
                  --cold-dir cold/{name} --cold-max 64MiB --share-arena-across-tenants true \\
                  --tls-ca prod/ca.pem --tls-cert prod/nodes/{name}.pem \\
                  --tls-key prod/nodes/{name}.key >{name}.out 2>>{name}.log &
                echo $! >{name}.pid
            """)
        for name in names:
            wait = f"until grep -q ^ready {name}.out; do kill -0 $(cat {name}.pid); sleep 0.1; done"
            self._shell.run(wait)

    @contextmanager
    def _new_client(self, host):
        shell = self._shell
        with host_client.new_client(shell.address(7411), shell.directory / "prod", host) as client:
            client.connect(TIMEOUT_S)
            yield client

    def _request(self, line):
        self._engine.stdin.write(f"{line}\n")
        self._engine.stdin.flush()
        node = self._engine.stdout.readline().strip()
        assert node, f"the old client failed: {line}"
        return node


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("release", "adds_shards"),
    [
        *(pytest.param(release, True, marks=pytest.mark.release, id=release) for release in OLDER),
        # Nine nodes would take too long for the smoke tests.
        pytest.param(NEWEST, False, marks=pytest.mark.smoke, id=NEWEST),
    ],
)
def test_rolling_upgrade_loses_nothing_and_keeps_the_old_client(tmp_path, release, adds_shards):
    released = extract_release(tmp_path, release)
    setup, _, _ = sections()["Deploy"].partition("for zone in")
    with closing(Shell(tmp_path)) as shell:
        shell.run(setup)
        shell.run(f"""
            for zone in a b c; do PYTHONPATH={released} start kvorum-$zone-0; done
            echo hello >hello.txt
            until kvorum put hello.txt && kvorum named put greeting hello.txt --namespace config
            do sleep 1; test $SECONDS -lt 120; done
        """)
        with (
            old_program(shell, released, "traffic") as client,
            old_program(shell, released, "host_client") as engine,
        ):
            assert client.stdout.readline().startswith(str(tmp_path / "release"))
            hosts = Hosts(shell, engine)
            if release in WITH_HOSTS:  # only now, so that the other namespaces are on the members
                hosts.start_old(released)
            upgrade = "stop {0}; start {0}; kvorum health {0} --ready --wait 10m"
            if release != "0.1.0":
                upgrade = "kvorum health {0} --safe-to-stop --wait 10m; " + upgrade
            shell.run(upgrade.format("kvorum-a-0"))
            if release == "0.1.0":
                assert "must be upgraded first" in shell.run("! kvorum tenant add early")
            if release in WITH_HOSTS:
                hosts.check_remote_hit(10)
            shell.run(upgrade.format("kvorum-b-0"))
            shell.run(upgrade.format("kvorum-c-0"))
            shell.section("Add a tenant")
            if adds_shards:
                shell.section("Add shards")
            if release in WITH_HOSTS:
                hosts.pin_on_old_host()
                if release == "0.5.0":
                    hosts.check_pins()
                hosts.upgrade_one()
                if release == "0.5.0":
                    hosts.use_host_token()
                hosts.replace_all()
            else:
                hosts.add_first()
            result = json.loads(client.communicate()[0])
        shell.run("kvorum named get greeting --namespace config | cmp - hello.txt")
        shell.run("kvorum get hello.txt -o - | cmp - hello.txt")
    # A write that is in flight at a node that stops may fail, but nothing acknowledged is lost.
    assert [failure for failure in result["failures"] if failure[0] != "_write"] == []
    assert len(result["failures"]) <= 6
