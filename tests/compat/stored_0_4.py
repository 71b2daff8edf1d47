"""Writes and checks the files that release 0.4.0 introduced, in a cluster with several drives.

A node starts without each of them, so the checks assert what the file's content causes.
"""

import time

from kvorum.node.control.cluster.incarnation import save_incarnation
from tests.compat.stored_state import PORTS, TIMEOUT_S, prompt
from tests.integration.support.settling import eventually

CURRENT_DRIVES = ("drive0", "drive1")
STALE_DRIVE = "stale"
"""It was absent during the last run, so it missed a delete."""
FUTURE_INCARNATION = 1 << 42
"""That of a node whose clock showed the year 2116."""
DELETED = 100
KEPT = range(16)


def write(cluster):
    for name in PORTS:
        save_incarnation(cluster.directory / name / "state", FUTURE_INCARNATION)
    with (
        cluster.running(drives=[STALE_DRIVE]),
        cluster.connected("eventual", "raw", create=True) as client,
    ):
        assert client.store(*prompt(DELETED)).stored == 2
        time.sleep(2)  # for replication
    with cluster.running(drives=CURRENT_DRIVES), cluster.connected("eventual", "raw") as client:
        client.delete(prompt(DELETED)[0])
        for number in KEPT:
            assert client.store(*prompt(number)).stored == 2
            time.sleep(0.5)  # separate writes go to different drives
        check_blocks_of_all_current_drives(client)
        time.sleep(2)
    for drive in (*CURRENT_DRIVES, STALE_DRIVE):
        assert any(cluster.directory.glob(f"*/{drive}/*.seg")), f"{drive} has no blocks"


def check_incarnation(client):
    assert min(node.info.incarnation for node in client.status()) > FUTURE_INCARNATION


def check_blocks_in_use_are_loaded(client):
    """Must run before any read, which would also load them."""
    eventually(
        lambda: sum(node.counters["cold_warmed_blocks"] for node in client.status()),
        "the blocks in use",
        holds=lambda blocks: blocks >= 2 * len(KEPT),
    )


def check_blocks_of_all_current_drives(client):
    for number in KEPT:
        tokens, kv = prompt(number)
        fetched = client.fetch(client.lookup(tokens, budget_s=TIMEOUT_S))
        assert fetched.kv.tobytes() == kv.tobytes()


def check_stale_drive_is_not_served(client):
    assert client.lookup(prompt(DELETED)[0], budget_s=TIMEOUT_S).tokens == 0


CHECKS = (
    check_incarnation,
    check_blocks_in_use_are_loaded,
    check_blocks_of_all_current_drives,
    check_stale_drive_is_not_served,
)
