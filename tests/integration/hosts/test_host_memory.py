"""A host node restarts in the memory that its predecessor had."""

import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.core.errors import LeaseExpiredError
from kvorum.tools.local.ports import free_ports
from tests.integration.hosts.fleet import MIB, home_of, is_restored, new_fleet, prompt_of
from tests.integration.support.prompts import TIMEOUT_S, store
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def memory_files(pid="self"):
    """Return the inode and the name of each memory file that a process maps."""
    rows = [line.split() for line in Path(f"/proc/{pid}/maps").read_text().splitlines()]
    return {(row[4], row[5]) for row in rows if "memfd:kvorum" in "".join(row)}


def read_until_invalid(view, stop):
    """Return whether every read that the view confirmed had the original bytes."""
    expected = np.stack(view.blocks).tobytes()
    while not stop.is_set():
        found = np.stack(view.blocks).tobytes()
        if view.valid and found != expected:
            return False
    return True


@pytest.mark.parametrize("is_killed", [False, True])
def test_an_idle_client_releases_a_stopped_nodes_memory_despite_hits_and_views(tmp_path, is_killed):
    prompt, stop = prompt_of(8, 1), threading.Event()
    others = memory_files()
    with new_fleet(tmp_path, hosts=1, zones=1) as fleet, fleet.engines(0) as (client,):
        store(client, prompt)
        hit = client.lookup(prompt.tokens, budget_s=TIMEOUT_S, lease_s=60)
        view = client.view(hit, lease_s=30)
        assert view.shared
        old = memory_files() - others
        assert {name.partition("-")[2] for _, name in old} == {"arena", "leases", "staging"}

        with ThreadPoolExecutor(1) as thread:
            reading = thread.submit(read_until_invalid, view, stop)
            try:
                if is_killed:
                    fleet.cluster.pause("kvorum-a-0")  # so only the socket shows the failure
                    fleet.cluster.kill("host-0")
                else:
                    fleet.cluster.shut_down(["host-0"])
                eventually(lambda: not old & memory_files(), "the memory is released")
            finally:
                stop.set()
                fleet.cluster.resume("kvorum-a-0")
            assert reading.result()
        assert not any(block.any() for block in view.blocks)
        with pytest.raises(LeaseExpiredError):
            view.check()
        view.close()
        assert client.fetch(hit).tokens == 0

        fleet.cluster.restart("host-0")
        eventually(lambda: client.lookup(prompt.tokens) is None or home_of(client) == "host-0")
        assert client.fetch(hit).tokens == 0
        store(client, prompt)
        assert is_restored(client, prompt)

        def is_shared_again():
            with client.view(client.lookup(prompt.tokens, budget_s=TIMEOUT_S)) as again:
                return again.shared

        eventually(is_shared_again)


def test_a_host_node_allocates_nothing_until_the_machine_has_room(tmp_path):
    """The node reads another /proc/meminfo, in a mount namespace of its own."""
    meminfo, log = tmp_path / "meminfo", tmp_path / "host.log"
    sizes = "MemTotal: 8000000 kB\nMemAvailable: {:7} kB\nShmem: 300000 kB\n"
    meminfo.write_text(sizes.format(102_400))
    script = 'mount --bind "$0" /proc/meminfo && exec "$@"'
    isolated = ["unshare", "--mount", "sh", "-c", script, meminfo]
    if not shutil.which("unshare") or subprocess.call([*isolated, "true"]):
        pytest.skip("needs root, for a mount namespace")
    with (
        LocalCluster(LocalSettings(zones=1, memory_bytes=16 * MIB)) as cluster,
        log.open("w") as output,
    ):
        command = [sys.executable, "-m", "kvorum.cli.main", "host", "--name=gpu", "--memory=256MiB"]
        command += [f"--cluster={cluster.cluster_file}", f"--state-dir={tmp_path / 'state'}"]
        command += [f"--address=127.0.0.1:{free_ports(1)[0]}", f"--unix-dir={cluster.directory}"]
        with subprocess.Popen([*isolated, *command], stdout=output, stderr=output) as node:
            try:
                eventually(log.read_text, holds=lambda text: "waiting for memory" in text)
                assert "its machine has 100 MiB available" in log.read_text()
                assert not memory_files(node.pid)
                with meminfo.open("r+") as file:  # never empty, which would mean "unknown"
                    file.write(sizes.format(4_000_000))
                eventually(log.read_text, holds=lambda text: "host serving" in text)
                assert memory_files(node.pid)
            finally:
                node.terminate()
