"""Members, host nodes and clients of each release go through a rolling upgrade and a change.

Those of the last release then return to it. That fails if this version, with default settings, has
written a log command or a stored format that the release cannot read: see CONTRIBUTING.md.
"""

import json
import os
import re
import subprocess
import sys
from contextlib import closing, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from typing import NamedTuple

import grpc
import pytest

from kvorum.consensus.machines.command import Kind
from kvorum.node.control.auth import credentials
from kvorum.tools.local.ports import free_ports
from tests.integration.operations import host_client, rollback_data, stored_files
from tests.integration.operations.guide import Shell, sections
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.release import NEWEST, OLDER, RELEASES, REPOSITORY, extract_release
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(1200)]

WITH_HOSTS = list(RELEASES)[4:]
MEMBERS = ("kvorum-a-0", "kvorum-b-0", "kvorum-c-0")
HOSTS = ("gpu-0", "gpu-1")
PROMPT_BYTES = host_client.prompt_of(0).kv.nbytes
DRIVE = "--cold-dir cold/{0} --cold-max 64MiB"
OPT_IN_COMMANDS = {}
"""Each `Kind` that the last release lacks, with the operator's choice that enables it."""

# A snapshot normally takes 50,000 entries. This changes when one is written, but not how.
SNAPSHOTS_ON_REQUEST = f"""#!{sys.executable}
from pathlib import Path
from kvorum.cli.main import main
from kvorum.consensus.embedded.settings import EmbeddedSettings
entries = lambda _: 2 if Path("snapshots/requested").exists() else 50_000
EmbeddedSettings.snapshot_entries = property(entries, lambda *_: None)
main()
"""


def old_program(shell, released, name, *arguments):
    command = [sys.executable, "-m", f"tests.integration.operations.{name}"]
    return subprocess.Popen(
        [*command, *(arguments or (shell.address(7411), shell.directory / "prod"))],
        cwd=REPOSITORY,
        env=os.environ | {"PYTHONPATH": released},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def output_of(program):
    with program:
        output, _ = program.communicate()
    assert program.returncode == 0, f"{program.args[2]} failed with the release's code"
    return output


def run_json(shell, command):
    return json.loads(shell.run(f"{command} --json").strip().splitlines()[-1])


class Hosts:
    """Two host nodes, and `engine`, a process of the old release that runs `host_client`."""

    PINS = (20, 21, 22)

    def __init__(self, shell, engine):
        self._shell = shell
        self._engine = engine
        self._ports = dict(zip(HOSTS, free_ports(2), strict=True))

    def start_old(self, released):
        self.start("gpu-0", "gpu-1", python_path=released)
        for number in (1, 2):
            assert self._request(f"store {number} gpu-0") == "gpu-0"
        self._request("pin 20 gpu-0")

    def pin_on_old_host(self):
        self._request("pin 21 gpu-1")

    def check_pins(self):
        """Those of hosts of 0.5.0 reach the members before any host is upgraded."""

        def pinned_prompts():
            found = run_json(self._shell, "kvorum status")
            sizes = (sum(x["pinned_bytes"] for x in found[kind]) for kind in ("nodes", "hosts"))
            return [size >> 17 for size in sizes]

        eventually(pinned_prompts, "two copies on both", holds=[4, 4].__eq__, deadline_s=150)

    def replace_all(self):
        """Pins outlive the hosts, and an old client reads them through a new one."""
        eventually(lambda: self._request("load 1 gpu-0") == "gpu-0", "the engine's own host")
        self._request("pin 22 gpu-0")
        self._shell.run("stop gpu-0; stop gpu-1; rm -r cold/gpu-0 state/gpu-0")
        self.start("gpu-0")
        self.load_pins()

    def load_pins(self):
        for number in self.PINS:
            eventually(partial(self._request, f"load {number} gpu-0"), holds="gpu-0".__eq__)

    def check_remote_hit(self, number):
        assert self._request(f"store {number} gpu-1") == "gpu-1"
        self._request(f"load {number} gpu-0")

    def upgrade_one(self):
        """Its drive stays readable, and blocks and deletes pass between the two releases."""
        self._shell.run("stop gpu-0")
        self.start("gpu-0")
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
        self.start("gpu-0", flags=f"--join {shell.address(7411)} --host-token-file prod/host.token")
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
        self.start("gpu-0")
        with self._new_client("gpu-0") as client:
            assert host_client.store(client, 1) == "gpu-0"
        assert self._request("store 2").startswith("kvorum-")

    def start(self, *names, python_path="", flags=""):
        for name in names:
            self._shell.run(f"""
                test -e prod/nodes/{name}.pem ||
                  kvorum certs issue prod --node {name} --host 127.0.0.1
                : >{name}.out
                PYTHONPATH={python_path} kvorum host --name {name} --zone a --drain-s 2 {flags} \\
                  --address 127.0.0.1:{self._ports[name]} --state-dir state/{name} \\
                  {DRIVE.format(name)} --share-arena-across-tenants true \\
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


class Deployment(NamedTuple):
    """A cluster that started on `release`, whose PYTHONPATH is `released`, and its old clients."""

    release: str
    released: str
    shell: Shell
    hosts: Hosts
    traffic: subprocess.Popen


@contextmanager
def deployed(tmp_path, release):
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
            old_program(shell, released, "traffic") as traffic,
            old_program(shell, released, "host_client") as engine,
        ):
            assert traffic.stdout.readline().startswith(str(tmp_path / "release"))
            hosts = Hosts(shell, engine)
            if release in WITH_HOSTS:  # only now, so that the other namespaces are on the members
                hosts.start_old(released)
            yield Deployment(release, released, shell, hosts, traffic)
        shell.run("kvorum named get greeting --namespace config | cmp - hello.txt")
        shell.run("kvorum get hello.txt -o - | cmp - hello.txt")


def upgrade_members(deployment, start_command="start {}".format):
    release, shell = deployment.release, deployment.shell
    for member in MEMBERS:
        if release != "0.1.0":
            shell.run(f"kvorum health {member} --safe-to-stop --wait 10m")
        shell.run(f"stop {member}; {start_command(member)}")
        shell.run(f"kvorum health {member} --ready --wait 10m")
        if member == MEMBERS[0] and release == "0.1.0":
            assert "must be upgraded first" in shell.run("! kvorum tenant add early")
        if member == MEMBERS[0] and release in WITH_HOSTS:
            deployment.hosts.check_remote_hit(10)
    shell.section("Add a tenant")


def upgrade_hosts(deployment):
    release, hosts = deployment.release, deployment.hosts
    if release not in WITH_HOSTS:
        hosts.add_first()
        return
    hosts.pin_on_old_host()
    if release == "0.5.0":
        hosts.check_pins()
    hosts.upgrade_one()
    if release == "0.5.0":
        hosts.use_host_token()
    hosts.replace_all()


def end_traffic(deployment, restarts):
    """A write that is in flight at a node that stops may fail, but nothing acknowledged is lost."""
    failures = json.loads(deployment.traffic.communicate()[0])["failures"]
    assert [failure for failure in failures if failure[0] != "_write"] == []
    assert len(failures) <= 2 * restarts


class Rollback:
    """Writes with this version, and returns an upgraded cluster to the last release.

    The first member keeps its whole log. The others have a snapshot of the first round of writes,
    and a log with the second.
    """

    def __init__(self, deployment):
        self._deployment = deployment
        self._shell = shell = deployment.shell
        self._hosts = deployment.hosts
        self._released = deployment.released
        self._cluster = shell.address(7411), shell.directory / "prod"
        self._replays = {}
        program = shell.directory / "snapshots/kvorum"
        program.parent.mkdir()
        program.write_text(SNAPSHOTS_ON_REQUEST)
        program.chmod(0o755)

    def upgrade_and_write(self):
        """A member's drive is new, so the other zones must still refill it."""

        def start_command(member):
            path = "" if member == MEMBERS[0] else "PATH=$PWD/snapshots:$PATH"
            return f"{path} start {member} {DRIVE.format(member)}"

        upgrade_members(self._deployment, start_command)
        upgrade_hosts(self._deployment)
        self._hosts.start("gpu-1")
        self._write_round(rollback_data.IN_SNAPSHOT)
        self._take_snapshots()
        self._write_round(rollback_data.IN_LOG)
        self._shell.run("stop gpu-1")
        rollback_data.delete_while_away(*self._cluster)

    def at_once(self):
        """No node can hide what it fails to read by copying it from a peer."""
        self._shell.run("stop gpu-0")
        self._shell.run("kill $(cat kvorum-?-0.pid); wait $(cat kvorum-?-0.pid)")
        self._restart_members(*MEMBERS)
        self._restart_hosts()

    def one_by_one(self):
        """The order of the guide."""
        self._shell.run("stop gpu-0")
        self._restart_hosts()
        for member in MEMBERS:
            self._shell.run(f"kvorum health {member} --safe-to-stop --wait 10m; stop {member}")
            self._restart_members(member)

    def check(self):
        shell, kvorum = self._shell, f"PYTHONPATH={self._released} kvorum"
        shell.run(f"{kvorum} health {' '.join(MEMBERS + HOSTS)} --ready --wait 2m")
        self._check_coverage()
        self._check_status(kvorum)
        output_of(old_program(shell, self._released, "rollback_data"))
        self._hosts.load_pins()
        for first in rollback_data.ROUNDS:
            token = f'--token "$(cat tenant-{first}.token)"'
            shell.run(f"{kvorum} get hello.txt -o - {token} | cmp - hello.txt")
            shown = run_json(shell, f"{kvorum} namespace show leased-{first}")
            assert shown["policy"]["host_lease_s"] == rollback_data.HOST_LEASE_S
        for node in MEMBERS + HOSTS:
            pid, log = ((shell.directory / f"{node}.{end}").read_text() for end in ("pid", "log"))
            assert f"PYTHONPATH={self._released}" in Path(f"/proc/{int(pid)}/environ").read_text()
            assert not re.findall(r".*(?:corrupt|discarding|cannot read|malformed).*", log), node

    def _write_round(self, first):
        rollback_data.write(*self._cluster, first)
        self._shell.run(f"""
            kvorum tenant add tenant-{first} --output tenant-{first}.token
            kvorum put hello.txt --token "$(cat tenant-{first}.token)"
        """)

    def _take_snapshots(self):
        state, request = (
            self._shell.directory / "state",
            self._shell.directory / "snapshots/requested",
        )
        groups = [
            state / member / group for member in MEMBERS[1:] for group in ("control", "shard")
        ]
        before = set(state.glob("*/*/*.snap"))
        request.touch()
        eventually(
            lambda: all({*group.glob("*.snap")} - before for group in groups), "new snapshots"
        )
        request.unlink()

    def _restart_members(self, *members):
        self._check_files(members)
        for member in members:
            start = f"PYTHONPATH={self._released} start {member} {DRIVE.format(member)}"
            self._shell.run(f"mv {member}.log {member}.upgraded.log; {start}")
        self._shell.run(f"kvorum health {' '.join(members)} --ready --wait 2m")

    def _restart_hosts(self):
        self._check_files(HOSTS)
        for host in HOSTS:
            self._shell.run(f"mv {host}.log {host}.upgraded.log")
        self._hosts.start(*HOSTS, python_path=self._released)

    def _check_files(self, nodes):
        """The release reads every file, and reaches the same results and state from each log."""
        shell = self._shell
        folders = [shell.directory / kind / node for node in nodes for kind in ("state", "cold")]
        old = json.loads(output_of(old_program(shell, self._released, "stored_files", *folders)))
        assert old["unreadable"] == []
        assert old["replays"] == stored_files.replays(folders)
        assert {kind for kind in Kind if kind not in old["kinds"]} == OPT_IN_COMMANDS.keys()
        self._replays |= old["replays"]

    def _check_coverage(self):
        """The release has read snapshots of this version, and its commands after them."""
        expected = {
            "control": {"CREATE_WITH_HOST_LEASE", "RECORD_AUDIT", "RECORD_HOSTS", "SET_POLICY"},
            "shard": {"COMMIT", "DELETE", "DELETE_NAMED", "PUT_NAMED"},
        }
        for member, (group, kinds) in product(MEMBERS, expected.items()):
            replay = self._replays[str(self._shell.directory / "state" / member / group)]
            assert bool(replay["start"]) == (member != MEMBERS[0]), (member, group)
            assert kinds <= {kind for _, kind, _ in replay["results"]}, (member, group)

    def _check_status(self, kvorum):
        def pinned_prompts(status):
            return sum(node["pinned_bytes"] for node in status["nodes"]) / PROMPT_BYTES

        copies = 2 * (len(Hosts.PINS) + len(rollback_data.ROUNDS))
        status = eventually(
            lambda: run_json(self._shell, f"{kvorum} status"),
            "two copies of each pin on the members, and none of an unpinned prompt",
            holds=lambda status: pinned_prompts(status) == copies,
        )
        losses = ("cold_corrupt_records", "cold_lost_records", "cold_torn_bytes")
        assert not any(node["counters"][name] for node in status["nodes"] for name in losses)


@pytest.mark.release
@pytest.mark.parametrize("release", OLDER)
def test_rolling_upgrade_loses_nothing_and_keeps_the_old_client(tmp_path, release):
    with deployed(tmp_path, release) as deployment:
        upgrade_members(deployment)
        deployment.shell.section("Add shards")
        upgrade_hosts(deployment)
        end_traffic(deployment, restarts=3)


@pytest.mark.smoke
def test_rolling_upgrade_from_the_last_release_can_be_rolled_back(tmp_path):
    with deployed(tmp_path, NEWEST) as deployment:
        rollback = Rollback(deployment)
        rollback.upgrade_and_write()
        end_traffic(deployment, restarts=3)
        rollback.at_once()
        rollback.check()


@pytest.mark.release
def test_rolling_rollback_loses_nothing_and_keeps_the_old_client(tmp_path):
    with deployed(tmp_path, NEWEST) as deployment:
        rollback = Rollback(deployment)
        rollback.upgrade_and_write()
        rollback.one_by_one()
        end_traffic(deployment, restarts=6)
        rollback.check()
