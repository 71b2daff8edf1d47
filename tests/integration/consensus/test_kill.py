"""Killed processes: every acknowledged command is on every replica afterwards."""

from __future__ import annotations

import json
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trustme

from kvorum.tools.local.ports import free_ports
from tests.integration.support.settling import eventually

ROOT = Path(__file__).parents[3]
NAMES = ("n0", "n1", "n2")


class Member:
    """A replica process and its output."""

    def __init__(self, task: dict[str, object]) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-m", "tests.integration.consensus.member", json.dumps(task)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
        )
        self.acknowledged: list[str] = []
        self._replies: queue.Queue[dict[str, Any]] = queue.Queue()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()
        assert "ready" in self._replies.get(timeout=30)

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            if not line.endswith("}\n"):
                return  # cut off by the kill
            what = json.loads(line)
            if "acknowledged" in what:
                self.acknowledged.append(what["acknowledged"])
            elif "refused" not in what:
                self._replies.put(what)

    def send(self, **order: object) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(order) + "\n")
        self.process.stdin.flush()

    def ask(self, **order: object) -> dict[str, Any]:
        self.send(**order)
        return self._replies.get(timeout=30)

    def wait_for_keys(self, keys: list[str]) -> None:
        eventually(
            lambda: self.ask(op="lost", keys=keys)["lost"],
            "no key is lost",
            holds=lambda lost: not lost,
        )

    def wait_for_acknowledged(self, count: int) -> None:
        eventually(lambda: len(self.acknowledged) >= count, "writes are acknowledged", poll_s=0.001)

    def wait_done(self) -> None:
        assert "done" in self._replies.get(timeout=30)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        self._reader.join()
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            pipe.close()


class Group:
    """Three members that can be killed and started again."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.members: dict[str, Member] = {}
        self.acknowledged: list[str] = []
        authority = trustme.CA()
        authority.cert_pem.write_to_path(str(folder / "ca.pem"))
        for name in NAMES:
            issued = authority.issue_cert(name)
            issued.private_key_pem.write_to_path(str(folder / f"{name}.key"))
            for number, blob in enumerate(issued.cert_chain_pems):
                blob.write_to_path(str(folder / f"{name}.pem"), append=number > 0)
        ports = free_ports(len(NAMES))
        self.addresses = {
            name: f"127.0.0.1:{port}" for name, port in zip(NAMES, ports, strict=True)
        }

    def start(self, *names: str) -> None:
        for name in names or NAMES:
            self.members[name] = Member(
                {"node": name, "addresses": self.addresses, "folder": str(self.folder)}
            )

    def kill(self, *names: str) -> None:
        for name in names or NAMES:
            member = self.members.pop(name)
            member.kill()
            self.acknowledged += member.acknowledged

    def leader(self) -> str:
        def find() -> str | None:
            for name, member in self.members.items():
                status = member.ask(op="status")
                assert not status["halted"]
                if status["leads"]:
                    return name
            return None

        return eventually(find, "a leader")


@pytest.fixture
def group(tmp_path: Path) -> Iterator[Group]:
    group = Group(tmp_path)
    try:
        group.start()
        yield group
    finally:
        group.kill(*group.members)


@pytest.mark.slow
@pytest.mark.parametrize("victims", ["leader", "all"])
def test_no_acknowledged_command_is_lost_to_a_kill(group: Group, victims: str) -> None:
    for cycle in range(4):
        leader = group.leader()
        group.members[leader].send(op="write", prefix=f"c{cycle}", count=400)
        group.members[leader].wait_for_acknowledged(30 + cycle * 60)
        killed = (leader,) if victims == "leader" else NAMES
        group.kill(*killed)
        group.start(*killed)
    last = group.leader()
    group.members[last].send(op="write", prefix="last", count=1)
    group.members[last].wait_done()
    acknowledged = [*group.acknowledged, *group.members[last].acknowledged]
    assert "last-0" in acknowledged
    assert len(acknowledged) > 100
    for member in group.members.values():
        member.wait_for_keys(acknowledged)


@pytest.mark.smoke
@pytest.mark.slow
def test_deposed_leader_does_not_acknowledge_unreplicated_commands(group: Group) -> None:
    """The stock library acknowledges all forty, because snapshot chunks commit its tail."""
    deposed = group.leader()
    others = [name for name in NAMES if name != deposed]
    group.kill(*others)
    old = group.members[deposed]
    before = len(old.acknowledged)
    old.send(op="write", prefix="alone", count=40)
    time.sleep(0.1)
    old.process.send_signal(signal.SIGSTOP)
    del group.members[deposed]
    group.start(*others)
    leader = group.leader()
    group.members[leader].send(op="write", prefix="new", count=600)  # beyond a snapshot
    group.members[leader].wait_done()
    old.process.send_signal(signal.SIGCONT)
    group.members[deposed] = old
    old.wait_done()
    assert len(group.members[leader].acknowledged) == 600
    # On a busy machine it steps down before the writes arrive, and forwards them to the new leader.
    acknowledged = group.members[leader].acknowledged + old.acknowledged[before:]
    old.wait_for_keys(acknowledged)
    assert group.members[leader].ask(op="lost", keys=acknowledged)["lost"] == []
