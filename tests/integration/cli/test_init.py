"""A cluster started from `kvorum init` keeps serving while its CA is replaced."""

import contextlib
import itertools
import json
import signal
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from kvorum.cli.main import run
from kvorum.client import Client, ClientSettings, NamespacePolicy, Tls
from kvorum.core.errors import DeadlineError, UnavailableError
from kvorum.tools.local.ports import free_ports
from tests.compat.stored_state import FINGERPRINT
from tests.integration.support.settling import eventually

KV = np.ones((2, 2, 2, 16, 16), np.float16)


def fails_with(client: Client, hint: str) -> bool:
    with pytest.raises((UnavailableError, DeadlineError)) as raised:
        client.connect(timeout_s=0.2)
    return hint in raised.value.hint


class NodeProcess:
    def __init__(self, member: dict, stack: contextlib.ExitStack) -> None:
        self.log = Path(f"{member['name']}.log")
        flags = [f"--{key.replace('_', '-')}={member[key]}" for key in member if "tls" in key]
        command = [sys.executable, "-m", "kvorum.cli.main", "node", "--cluster=c/cluster.toml"]
        command += [f"--name={member['name']}", "--memory=16Mi", *flags]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)
        stack.callback(self.kill)

    def wait_for(self, text: str) -> None:
        eventually(
            lambda: text in self.log.read_text() or self.process.poll() is not None, poll_s=0.1
        )
        assert self.process.poll() is None, self.log.read_text()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


def round_trip(client: Client, number: int):
    if client.store([number] * 16, KV):
        fetched = client.fetch(client.lookup([number] * 16, budget_s=5), deadline_s=5)
        return sorted(map(str, fetched.bytes_by_transport))
    return None


def replace_ca_under_load(clients: list[Client]) -> list:
    results, done = [], threading.Event()

    def load() -> None:
        while not done.wait(0.02):
            results.extend([round_trip(client, 1 + len(results)) for client in clients])

    worker = threading.Thread(target=load)
    worker.start()
    try:
        for step in ("add-ca", "renew", "drop-ca"):
            assert run(["certs", step, "c"]) == 0
            eventually(lambda goal=len(results) + 10: len(results) > goal, poll_s=0.1)  # noqa: B008  # per step
    finally:
        done.set()
        worker.join()
    return results


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_the_ca_is_replaced_under_load(tmp_path, monkeypatch, capsys, caplog) -> None:
    monkeypatch.chdir(tmp_path)
    members = [
        f"--member=n{zone},{zone},0,127.0.0.1:{port}"
        for zone, port in zip("abc", free_ports(3), strict=True)
    ]
    assert run(["init", "c", *members, "--tenant=alpha,beta", "--json"]) == 0
    setup = json.loads(capsys.readouterr().out)
    alpha = setup["tenants"][0]
    tls = Tls.from_files(ca=alpha["tls_ca"], cert=alpha["tls_cert"], key=alpha["tls_key"])
    options = {
        "fingerprint": FINGERPRINT,
        "token": Path(alpha["token_file"]).read_text(),
        "settings": ClientSettings(transport="tcp", history=tmp_path / "history"),
    }
    endpoints = ",".join(setup["endpoints"])
    with contextlib.ExitStack() as stack:
        nodes = [NodeProcess(member, stack) for member in setup["members"]]
        for node in nodes:
            node.wait_for("ready n")
        strong, eventual = (
            stack.enter_context(
                Client(
                    endpoints,
                    namespace=tier,
                    policy=NamespacePolicy(tier=tier),
                    tls=tls,
                    zone=zone,
                    **options,
                )
            )
            for tier, zone in (("strong", "mars"), ("eventual", "a"))
        )
        eventually(lambda: round_trip(strong, 0) and round_trip(eventual, 0) == ["tcp"], poll_s=0.1)
        assert caplog.text.count("unknown zone") == 1
        assert all(replace_ca_under_load([strong, eventual]))

        nodes[0].process.send_signal(signal.SIGHUP)
        nodes[0].wait_for("TLS files are current")
        # The restarted node has only the new CA, and the quorum needs it: the surviving node and
        # the client must both reconnect with certificates that they did not start with.
        nodes[1].kill()
        nodes[2].kill()
        NodeProcess(setup["members"][2], stack).wait_for("node ready")
        eventually(lambda: round_trip(strong, 10_000), poll_s=0.1)
        nodes[0].kill()
        numbers = itertools.count(10_000)
        eventually(lambda: round_trip(eventual, next(numbers)) == ["tcp"], poll_s=0.1)

        old = Tls(ca=tls.current().ca, cert=tls.cert, key=tls.key)
        for stale, hint in ((None, "may require TLS"), (old, "TLS client certificate")):
            refused = Client(setup["endpoints"][2], namespace="n", tls=stale, **options)
            with contextlib.closing(refused):
                eventually(partial(fails_with, refused, hint), poll_s=0.1)
        flags = [f"--{key.replace('_', '-')}={alpha[key]}" for key in alpha if "tls" in key]
        assert run(["namespace", "list", f"--endpoint={endpoints}", *flags]) == 1
        assert "KVORUM_TOKEN" in capsys.readouterr().err
    assert run(["check", "history"]) == 0
