"""A cluster of the last release is upgraded node by node, while that release's clients run.

It can return to the release while its protocol level is still that of the release. `tests/compat`
has the data of earlier releases.
"""

import json
import os
import re
import subprocess
import sys
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from kvorum.client import Client, NamespacePolicy
from kvorum.client.prompts import PromptStore, delete_user
from kvorum.core.errors import ProtocolVersionError
from kvorum.core.limits import PROTOCOL_LEVEL
from kvorum.tools.local.ports import free_ports
from tests.integration.operations import host_client, rollback_data
from tests.integration.operations.guide import Shell, sections
from tests.integration.operations.traffic import credentials
from tests.integration.support.owners import owned_by
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.release import NEWEST, extract_release
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(1200)]

RELEASED_LEVEL = 1
"""The protocol level of the last release."""
MEMBERS = ("kvorum-a-0", "kvorum-b-0", "kvorum-c-0")
HOSTS = ("gpu-0", "gpu-1")
PROMPT_BYTES = host_client.prompt_of(0).kv.nbytes
DRIVE = "--cold-dir cold/{0} --cold-max 64MiB"

# A snapshot normally takes 50,000 entries. This changes when one is written, but not how.
SNAPSHOTS_ON_REQUEST = f"""#!{sys.executable}
from pathlib import Path
from kvorum.cli.main import main
from kvorum.consensus.embedded.settings import EmbeddedSettings
entries = lambda _: 2 if Path("snapshots/requested").exists() else 50_000
EmbeddedSettings.snapshot_entries = property(entries, lambda *_: None)
main()
"""


def old_program(shell, released, name):
    """Run the release's own copy of a module of this directory, whose imports fit its code."""
    command = [sys.executable, "-m", f"tests.integration.operations.{name}"]
    return subprocess.Popen(
        [*command, shell.address(7411), shell.directory / "prod"],
        cwd=shell.directory / "release",
        env=os.environ | {"PYTHONPATH": released},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def run_json(shell, command):
    return json.loads(shell.run(f"{command} --json").strip().splitlines()[-1])


def protocol_level(shell):
    return run_json(shell, "kvorum status")["protocol_level"]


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
            self._check_erasure(on_new, on_old)

    def _check_erasure(self, on_new, on_old):
        """The old host gets no block that it could not erase, and serves on after an erasure."""
        owned = host_client.prompt_of(4)
        with owned_by("ann"):
            with pytest.raises(ProtocolVersionError):
                on_old.store(owned.tokens, owned.kv, deadline_s=TIMEOUT_S)
            host_client.store(on_new, 4)
        host_client.store(on_new, 5)
        host_client.load(on_old, 5)
        assert not on_old.fetch(on_old.lookup(owned.tokens, budget_s=TIMEOUT_S)).tokens
        options = credentials(self._shell.directory / "prod")
        endpoint = self._shell.address(7411)
        with PromptStore(endpoint, token=options["token"], tls=options["tls"]) as store:
            deletion = delete_user(store, "ann")
        assert (deletion, deletion.unconfirmed) == (2, ())
        assert host_client.store(on_old, 6) == "gpu-1"

    def start(self, *names, python_path=""):
        for name in names:
            self._shell.run(f"""
                test -e prod/nodes/{name}.pem ||
                  kvorum certs issue prod --node {name} --host 127.0.0.1
                : >{name}.out
                PYTHONPATH={python_path} kvorum host --name {name} --zone a --drain-s 2 \\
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
    """A cluster that started on the last release, whose PYTHONPATH is `released`."""

    released: str
    shell: Shell
    hosts: Hosts
    traffic: subprocess.Popen


def create_spread_namespace(shell):
    """The release's traffic names no locality. On the hosts, which are replaced, it would miss."""
    options = {"fingerprint": TENSORS, "policy": NamespacePolicy(locality="spread")}
    options |= credentials(shell.directory / "prod")
    with Client(shell.address(7411), namespace="eventual", **options) as client:
        client.connect(TIMEOUT_S)


@contextmanager
def deployed(tmp_path):
    released = extract_release(tmp_path, NEWEST)
    setup, _, _ = sections()["Deploy"].partition("for zone in")
    with closing(Shell(tmp_path)) as shell:
        shell.run(setup)
        for member in MEMBERS:
            shell.run(f"PYTHONPATH={released} start {member} {DRIVE.format(member)}")
        shell.run("""
            echo hello >hello.txt
            until kvorum put hello.txt && kvorum named put greeting hello.txt --namespace config
            do sleep 1; test $SECONDS -lt 120; done
        """)
        create_spread_namespace(shell)
        with (
            old_program(shell, released, "traffic") as traffic,
            old_program(shell, released, "host_client") as engine,
        ):
            assert traffic.stdout.readline().startswith(str(tmp_path / "release"))
            hosts = Hosts(shell, engine)
            hosts.start_old(released)  # only now, so that the other namespaces are on the members
            yield Deployment(released, shell, hosts, traffic)
        shell.run("kvorum named get greeting --namespace config | cmp - hello.txt")
        shell.run("kvorum get hello.txt -o - | cmp - hello.txt")


def restart(shell, member, variables=""):
    """The steps of the guide. Without a PYTHONPATH in `variables`, it runs this version."""
    shell.run(f"kvorum health {member} --safe-to-stop --wait 10m; stop {member}")
    start(shell, member, variables)
    shell.run(f"kvorum health {member} --ready --wait 10m")


def start(shell, member, variables=""):
    """Start a member with an empty log."""
    shell.run(f"cat {member}.log >>{member}.earlier.log; rm {member}.log")
    shell.run(f"{variables} start {member} {DRIVE.format(member)}")


def end_traffic(deployment, restarts):
    """A write that is in flight at a node that stops may fail, but nothing acknowledged is lost."""
    failures = json.loads(deployment.traffic.communicate()[0])["failures"]
    assert [failure for failure in failures if failure[0] != "_write"] == []
    assert len(failures) <= 2 * restarts


def assert_release_refuses_state(deployment, member):
    shell = deployment.shell

    def files():
        folders = (shell.directory / kind / member for kind in ("state", "cold"))
        paths = (path for folder in folders for path in folder.rglob("*"))
        return {path: path.read_bytes() for path in paths if path.is_file()}

    shell.run(f"kvorum health {member} --safe-to-stop --wait 10m; stop {member}")
    before = files()
    start(shell, member, f"PYTHONPATH={deployment.released}")
    log = shell.directory / f"{member}.log"
    eventually(lambda: log.exists() and "has protocol level" in log.read_text(), "the refusal")
    assert shell.run(f"wait $(cat {member}.pid) || echo failed").split() == ["failed"]
    after = files()
    assert [path for path in before | after if before.get(path) != after.get(path)] == []
    start(shell, member)
    shell.run(f"kvorum health {member} --ready --wait 10m")


class Rollback:
    """Upgrades all nodes but the last member, writes with this version, and returns.

    The first member keeps its whole log. The second has a snapshot of the first round of writes,
    and a log with the second.
    """

    UPGRADED = MEMBERS[:2]

    def __init__(self, deployment):
        self._shell = shell = deployment.shell
        self._hosts = deployment.hosts
        self._released = deployment.released
        self._old = f"PYTHONPATH={deployment.released}"
        self._cluster = shell.address(7411), shell.directory / "prod"
        program = shell.directory / "snapshots/kvorum"
        program.parent.mkdir()
        program.write_text(SNAPSHOTS_ON_REQUEST)
        program.chmod(0o755)

    def upgrade_and_write(self):
        restart(self._shell, MEMBERS[0])
        restart(self._shell, MEMBERS[1], "PATH=$PWD/snapshots:$PATH")
        self._hosts.pin_on_old_host()
        self._hosts.replace_all()
        self._hosts.start("gpu-1")
        self._write_round(rollback_data.IN_SNAPSHOT)
        self._take_snapshots()
        self._write_round(rollback_data.IN_LOG)
        self._shell.run("stop gpu-1")
        rollback_data.delete_while_away(*self._cluster)
        assert protocol_level(self._shell) == RELEASED_LEVEL

    def at_once(self):
        """The last member stays down, so the others cannot copy from it what they fail to read."""
        self._shell.run("stop gpu-0")
        self._shell.run("kill $(cat kvorum-?-0.pid); wait $(cat kvorum-?-0.pid)")
        for member in self.UPGRADED:
            start(self._shell, member, self._old)
        self._shell.run(f"kvorum health {' '.join(self.UPGRADED)} --ready --wait 2m")
        self._shell.run("kvorum named get greeting --namespace config | cmp - hello.txt")
        start(self._shell, MEMBERS[2], self._old)
        self._start_old_hosts()

    def one_by_one(self):
        """The order of the guide."""
        self._shell.run("stop gpu-0")
        self._start_old_hosts()
        for member in self.UPGRADED:
            restart(self._shell, member, self._old)

    def check(self):
        shell, kvorum = self._shell, f"{self._old} kvorum"
        shell.run(f"{kvorum} health {' '.join(MEMBERS + HOSTS)} --ready --wait 2m")
        self._check_status(kvorum)
        with old_program(shell, self._released, "rollback_data") as reader:
            reader.communicate()
        assert reader.returncode == 0, "the release does not read what this version wrote"
        self._hosts.load_pins()
        for first in rollback_data.ROUNDS:
            token = f'--token "$(cat tenant-{first}.token)"'
            shell.run(f"{kvorum} get hello.txt -o - {token} | cmp - hello.txt")
            shown = run_json(shell, f"{kvorum} namespace show leased-{first}")
            assert shown["policy"]["host_lease_s"] == rollback_data.HOST_LEASE_S
        for node in MEMBERS + HOSTS:
            pid, log = ((shell.directory / f"{node}.{end}").read_text() for end in ("pid", "log"))
            assert self._old in Path(f"/proc/{int(pid)}/environ").read_text()
            assert not re.findall(r".*(?:corrupt|discarding|cannot read|malformed).*", log), node

    def _write_round(self, first):
        rollback_data.write(*self._cluster, first)
        self._shell.run(f"""
            kvorum tenant add tenant-{first} --output tenant-{first}.token
            kvorum put hello.txt --token "$(cat tenant-{first}.token)"
        """)

    def _take_snapshots(self):
        state = self._shell.directory / "state" / MEMBERS[1]
        request = self._shell.directory / "snapshots/requested"
        groups = [state / "control", state / "shard"]
        before = set(state.glob("*/*.snap"))
        request.touch()
        eventually(
            lambda: all({*group.glob("*.snap")} - before for group in groups), "new snapshots"
        )
        request.unlink()

    def _start_old_hosts(self):
        for host in HOSTS:
            self._shell.run(f"mv {host}.log {host}.earlier.log")
        self._hosts.start(*HOSTS, python_path=self._released)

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


@pytest.mark.smoke
def test_rolling_upgrade_loses_nothing(tmp_path):
    with deployed(tmp_path) as deployment:
        shell, hosts = deployment.shell, deployment.hosts
        for number, member in enumerate(MEMBERS, 10):
            assert protocol_level(shell) == RELEASED_LEVEL
            restart(shell, member)
            hosts.check_remote_hit(number)
        eventually(lambda: protocol_level(shell) == PROTOCOL_LEVEL, "this version's level")
        shell.section("Add a tenant")
        hosts.pin_on_old_host()
        hosts.upgrade_one()
        hosts.replace_all()
        if PROTOCOL_LEVEL > RELEASED_LEVEL:
            assert_release_refuses_state(deployment, MEMBERS[0])
        end_traffic(deployment, restarts=3 + (PROTOCOL_LEVEL > RELEASED_LEVEL))


def test_the_release_reads_everything_until_the_last_member_is_upgraded(tmp_path):
    with deployed(tmp_path) as deployment:
        rollback = Rollback(deployment)
        rollback.upgrade_and_write()
        end_traffic(deployment, restarts=2)
        rollback.at_once()
        rollback.check()


@pytest.mark.release
def test_rolling_rollback_loses_nothing_and_keeps_the_old_client(tmp_path):
    with deployed(tmp_path) as deployment:
        rollback = Rollback(deployment)
        rollback.upgrade_and_write()
        rollback.one_by_one()
        end_traffic(deployment, restarts=4)
        rollback.check()


@pytest.mark.release
def test_old_clients_follow_a_migration_after_the_upgrade(tmp_path):
    with deployed(tmp_path) as deployment:
        for member in MEMBERS:
            # By default, unread blocks on a drive move after the switch, and miss until then.
            restart(deployment.shell, member, "KVORUM_NODE_REPAIR_MAX=0")
        deployment.shell.section("Add shards")
        deployment.hosts.check_remote_hit(10)
        end_traffic(deployment, restarts=3)
