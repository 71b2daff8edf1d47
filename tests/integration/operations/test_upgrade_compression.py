"""What this version has compressed, as a client and a host node of the last release read it.

As a script, this prints how many blocks of each namespace a client gets, and verifies them.
"""

import asyncio
import os
import subprocess
import sys

import numpy as np
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin, Client, ClientSettings, NamespacePolicy
from kvorum.client.tuning import Tuning
from kvorum.core.fingerprint import opaque_fingerprint
from kvorum.placement.cluster_file import ClusterFile
from tests.integration.support.release import NEWEST, REPOSITORY, extract_release
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

BLOCKS, TIMEOUT_S = 40, 30
TOKENS = np.arange(128 * BLOCKS)
CODECS = ("raw", "lossless")


def blocks():
    values = np.random.default_rng(0).standard_normal((BLOCKS, 1 << 18), np.float32)
    return [block.tobytes() for block in (values.view(np.uint32) >> 16).astype("<u2")]


def client_of(endpoints, codec):
    client = Client(
        endpoints,
        namespace=codec,
        fingerprint=opaque_fingerprint("engine"),
        policy=NamespacePolicy(codec=codec, locality="host"),
        settings=ClientSettings(host="host-0"),
    )
    client.connect(TIMEOUT_S)
    return client


def fetch(endpoints, codec):
    with client_of(endpoints, codec) as client:
        hit = client.lookup(TOKENS, budget_s=TIMEOUT_S, lease_s=0)
        fetched = list(map(bytes, client.fetch(hit, deadline_s=TIMEOUT_S).blocks))
    assert fetched == blocks()[: len(fetched)]
    return len(fetched)


def test_old_engines_read_every_block_and_only_lossless_is_lost_in_a_rollback(tmp_path):
    released, host_code = extract_release(tmp_path, NEWEST), tmp_path / "python_path"
    host_code.touch()

    def wrap(_name, command):
        if "host" not in command:
            return command
        launcher = ["sh", "-c", f'PYTHONPATH=$(cat {host_code}) exec "$@"', "sh"]
        return [*launcher, *command, f"--cold-dir={tmp_path}/cold", "--cold-max=256MiB"]

    settings = LocalSettings(zones=1, hosts=1, memory_bytes=48 << 20, drain_s=1, wrap=wrap)
    with LocalCluster(settings) as cluster:
        endpoints = ",".join(cluster.endpoints)
        token = ClusterFile.parse(cluster.cluster_file.read_text()).admin_token

        async def level_1_saving():
            async with AsyncAdmin(endpoints, token=token) as admin:
                await admin.tuning.set(Tuning(compact=True))
                (host,) = await admin.hosts()
            saved = [host.counters.get(f"warm_{one}_saved_bytes", 0) for one in ("arena", "disk")]
            return saved[1] and saved[0] > 1.1 * saved[1]  # more than `lossless` alone saves

        def old_client():
            done = subprocess.run(
                [sys.executable, "-m", __name__, endpoints],
                env=os.environ | {"PYTHONPATH": released},
                cwd=REPOSITORY,
                capture_output=True,
                text=True,
                check=False,
            )
            assert done.returncode == 0, done.stderr
            return done.stdout.split()

        for codec in CODECS:
            with client_of(endpoints, codec) as client:
                assert client.store(TOKENS, blocks())
        eventually(lambda: asyncio.run(level_1_saving()), deadline_s=120, poll_s=0.5)
        assert old_client() == [str(BLOCKS)] * 2

        cluster.shut_down(["host-0"])
        host_code.write_text(released)
        cluster.restart("host-0")
        eventually(lambda: old_client() == [str(BLOCKS), "0"])
        with client_of(endpoints, "lossless") as client:

            def is_stored_again():
                return client.store(TOKENS, blocks()) and fetch(endpoints, "lossless") == BLOCKS

            eventually(is_stored_again)


if __name__ == "__main__":
    sys.stdout.write(" ".join(str(fetch(sys.argv[1], codec)) for codec in CODECS))
