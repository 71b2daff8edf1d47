"""Pins that a host of 0.8.0 kept on its drives reach the members after the upgrade."""

import shutil
from functools import partial

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientSettings
from tests.integration.hosts.fleet import MIB, MODEL, is_restored, prompt_of
from tests.integration.support.prompts import TIMEOUT_S, store
from tests.integration.support.release import extract_release
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes, pytest.mark.timeout(400)]

MEMBER, HOST = "kvorum-a-0", "host-0"


def connect(cluster):
    settings = ClientSettings(host=HOST)
    client = Client(cluster.endpoints, namespace="kv", fingerprint=MODEL, settings=settings)
    client.connect(TIMEOUT_S)
    return client


def pins_on_host(client, prompt):
    """Return how many blocks only the host has pinned; None unless all are pinned."""
    stats = client.stat(prompt.tokens)
    return sum(x.single_copy for x in stats) if all(x.pinned for x in stats) else None


def test_the_members_take_the_pins_that_they_had_no_room_for(tmp_path):
    """On 0.8.0, the member has room for 16 of the 48 blocks."""
    old = ["env", f"PYTHONPATH={extract_release(tmp_path, '0.8.0')}"]
    prompt = prompt_of(48, 1)
    settings = LocalSettings(
        directory=tmp_path / "cluster",
        zones=1,
        hosts=1,
        memory_bytes=64 * MIB,
        disk_bytes=64 * MIB,
        drain_s=2,
        wrap=lambda name, command: [*old, *command, *["--pinned-max=1MiB"] * (name == MEMBER)],
    )
    with LocalCluster(settings) as cluster:
        with connect(cluster) as client:
            store(client, prompt)
            assert client.pin(prompt.tokens) == 48
            eventually(partial(pins_on_host, client, prompt), holds=lambda count: count == 32)
        for name in (HOST, MEMBER):  # the host first, or it would still offer the pins itself
            del cluster.process(name)._command[: len(old)]
            cluster.restart(name)
        with connect(cluster) as client:
            eventually(lambda: client.status()[0].counters["cold_records"] == 48)

        cluster.kill(HOST)
        shutil.rmtree(cluster.directory / "state" / HOST)
        cluster.restart(HOST)
        with connect(cluster) as client:
            eventually(partial(is_restored, client, prompt))
