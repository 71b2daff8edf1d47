"""`kvorum up --state-dir` keeps its data and its sizes, and restarts its nodes."""

import contextlib
import os
import shutil
import signal
import socket
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest

from kvorum.node.http.listener import PORT_OFFSET
from kvorum.tools.local.ports import free_ports
from tests.integration.cli.commands import call, gone
from tests.integration.cli.single_host import FIRST, OTHER, check, connect, fill, has, pids, up
from tests.integration.support.prompts import store
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.usefixtures("in_scratch_directory")


@pytest.mark.slow
@pytest.mark.smoke
def test_kv_pins_and_sizes_survive_a_restart_on_another_port(tmp_path):
    with up(*FIRST) as running:
        fill(running)
        second = call("up", "--state-dir", "state", "--json")
        assert "another `kvorum up`" in second.value["error"]["message"]
    assert running["process"].returncode == 0
    assert all(map(gone, pids(running)))
    assert any((tmp_path / "drive/kvorum").iterdir())
    with up("--port", str(free_ports(11)[0])) as running:
        check(running)
        status = call("status", "--json", "--check", endpoints=running["endpoints"])
        assert status.code == 0
        assert status.value["host_total"]["arena_bytes"] == 64 << 20


@pytest.mark.slow
def test_the_status_page_is_the_members_although_its_default_port_is_taken():
    port = free_ports(11)[0]  # the host node's is 10 above
    with (
        socket.create_server(("127.0.0.1", port + PORT_OFFSET)),
        up("--memory", "64MiB", "--port", str(port)) as running,
    ):
        url = urlsplit(running["members"][0]["http_url"])
        assert url.port != port + PORT_OFFSET
        with contextlib.closing(HTTPConnection(url.netloc, timeout=30)) as connection:
            connection.request("GET", "/metrics")
            assert b"kvorum_" in connection.getresponse().read()


@pytest.mark.slow
def test_nodes_that_die_are_restarted_and_a_running_client_continues():
    with up(*FIRST) as running, connect(running) as client:
        fill(running)
        eventually(
            lambda: (
                call(
                    "drain",
                    "host-0",
                    "--cluster",
                    "state/cluster.toml",
                    endpoints=running["endpoints"],
                ).code
                == 0
            )
        )
        for pid in pids(running):
            os.killpg(pid, signal.SIGKILL)
        ready = ("health", "host-0", "--ready", "--wait", "50s")
        assert call(*ready, endpoints=running["endpoints"]).code == 0
        eventually(lambda: has(client, OTHER))
        check(running)


@pytest.mark.slow
def test_it_starts_again_at_once_after_it_was_killed():
    with up(*FIRST) as running:
        fill(running)
        running["process"].kill()
    with up() as again:
        assert all(map(gone, pids(running)))
        check(again)


@pytest.mark.slow
def test_it_runs_without_a_drive_that_has_disappeared(tmp_path, capfd):
    with up(*FIRST) as running:
        fill(running)
    shutil.rmtree(tmp_path / "drive")
    with up(*FIRST) as running, connect(running) as client:
        store(client, OTHER)
        assert has(client, OTHER)
    assert "does not exist, so the node runs without it" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--drive", "absent"], "absent does not exist"),
        (["--drive", "/dev/null"], "is not a directory"),
        (["--memory", "1TiB"], "too little memory"),
        (["--disk", "1KiB"], "cold_max"),
        (["--hosts", "2"], "excludes --hosts"),
        (["--port", "80"], "port"),
        (["--state-dir", "."], "has other files"),
    ],
)
def test_a_refusal_creates_nothing(here, tmp_path, flags, message):
    refused = here("up", "--state-dir", "state", "--port", "0", *flags)
    assert (refused.code, refused.out) == (2, "")
    assert message in refused.err
    assert [path.name for path in tmp_path.rglob("*")] == ["drive"]
