"""Writes and checks the files that release 0.5.0 introduced, in a cluster with host nodes.

`HOST` and member "c" stop before a delete, an overwrite and an unpin. Their files still have the
old blocks and pins, and only the logs of the other members say what has changed.
"""

import contextlib
import time

from kvorum.client import Client, ClientSettings, NamespacePolicy
from kvorum.node.data.change_history import ChangeHistory
from kvorum.node.data.last_use import LastUseFile
from kvorum.node.tiers.cold.drive_list import DriveList
from tests.compat.stored_0_2 import CENTURY_S
from tests.compat.stored_state import FINGERPRINT, HOST_DRIVES, HOST_PORTS, PORTS, TIMEOUT_S, prompt
from tests.integration.support.settling import eventually

HOST, OTHER_HOST = HOST_PORTS
KEPT = range(8)
PINNED, UNPINNED, DELETED, OVERWRITTEN, REPLACEMENT = range(100, 105)
PROMPT_BYTES = prompt(PINNED)[1].nbytes
POLICIES = {
    "host": {"locality": "host"},
    "host-latency": {"locality": "host", "prefer_latency": True, "idle_ttl_s": CENTURY_S},
    "single": {"locality": "writer", "replicas": 1},
    "replicated": {"locality": "spread", "replicas": 3},
}
_NO_HEDGES = dict.fromkeys(("hedge_min_s", "hedge_lookup_s", "hedge_fetch_s", "hedge_max_s"), 10)
"""The checks are about one node's files, so no other replica may answer first."""


@contextlib.contextmanager
def _client(cluster, namespace, *, host=HOST, zone="a", create=False):
    with Client(
        cluster.endpoints,
        namespace=namespace,
        fingerprint=FINGERPRINT,
        zone=zone,
        policy=NamespacePolicy(codec="raw", **POLICIES[namespace]),
        create=create,
        settings=ClientSettings(host=host, **_NO_HEDGES),
    ) as client:
        client.connect(TIMEOUT_S)
        yield client


def _look_up(client, number):
    return client.lookup(prompt(number)[0], budget_s=TIMEOUT_S)


def _assert_restored(client, number, node):
    hit = _look_up(client, number)
    assert [block.nodes[0] for block in hit.blocks] == [node] * 2, hit.blocks
    assert client.fetch(hit).kv.tobytes() == prompt(number)[1].tobytes()


def _write_blocks_and_pins(cluster):
    for namespace in POLICIES:
        with _client(cluster, namespace, create=True) as client:
            for number in (*KEPT, PINNED, UNPINNED, DELETED, OVERWRITTEN):
                assert client.store(*prompt(number)).stored == 2
                time.sleep(0.3)  # separate writes go to different drives
            if namespace in {"host", "single"}:
                assert client.pin(prompt(PINNED)[0]) == client.pin(prompt(UNPINNED)[0]) == 2
            assert client.fetch(_look_up(client, KEPT[0])).tokens == 32


def _write_changes(cluster):
    for namespace in POLICIES:
        with _client(cluster, namespace, host=OTHER_HOST) as client:
            client.unpin(prompt(UNPINNED)[0])
            client.delete(prompt(DELETED)[0])
            stored = client.store(prompt(OVERWRITTEN)[0], prompt(REPLACEMENT)[1], overwrite=True)
            assert stored.stored == 2


def write(cluster):
    with cluster.running():
        with cluster.running_host(HOST):
            _write_blocks_and_pins(cluster)
            time.sleep(2)  # for replication
        with cluster.running_host(OTHER_HOST):
            cluster.stop("c")
            _write_changes(cluster)
            time.sleep(2)
    for drive in HOST_DRIVES:
        assert any(cluster.directory.glob(f"{HOST}/{drive}/*.seg")), f"{drive} has no blocks"


def check_files(directory, release):
    """Read the files whose loss a running node would not show. A start replaces them."""
    state_dir = directory / HOST / "state"
    cursors = ChangeHistory(None, state_dir, None, None, None, None)._load_cursors()
    position = ("/epoch", "/number", "/pending", "/logged")  # in the hosts' log, from 0.6.0 on
    assert cursors.keys() == {"", *(PORTS if release == "0.5.0" else position)}
    last_use = LastUseFile(state_dir)
    last_use.load()
    _, times_ms = last_use._columns.tolist()
    assert times_ms
    assert all(0 <= cursors[""] - time_ms < 600_000 for time_ms in times_ms)
    mounts = DriveList(state_dir).read_mounts()
    assert sorted(path.rpartition("/")[2] for path in mounts.values()) == list(HOST_DRIVES)


def check_host_locality(cluster):
    for namespace, prefer_latency in (("host", False), ("host-latency", True)):
        policy = cluster.run_json(f"namespace show {namespace}")["policy"]
        assert (policy["locality"], policy["prefer_latency"]) == ("host", prefer_latency)


def check_blocks_of_the_hosts_drives(cluster):
    for namespace in ("host", "host-latency"):
        with _client(cluster, namespace) as client:
            for number in (*KEPT, PINNED, UNPINNED):
                _assert_restored(client, number, HOST)


def check_changes_that_the_host_missed(cluster):
    with _client(cluster, "host") as client:
        assert _look_up(client, DELETED).tokens == 0
        assert _look_up(client, OVERWRITTEN).tokens == 0  # the other host is not running


def check_changes_that_a_member_missed(cluster):
    with _client(cluster, "replicated", zone="c") as client:
        _assert_restored(client, KEPT[0], "c")
        assert _look_up(client, DELETED).tokens == 0
        fetched = client.fetch(_look_up(client, OVERWRITTEN))
        assert fetched.kv.tobytes() == prompt(REPLACEMENT)[1].tobytes()


def _assert_only_pin(client, node, pinned_bytes):
    for number in (PINNED, UNPINNED):
        _assert_restored(client, number, node)
    eventually(pinned_bytes, "one pinned prompt", holds=lambda size: size == PROMPT_BYTES)
    assert client.unpin(prompt(PINNED)[0]) == 2
    eventually(pinned_bytes, "no pinned prompt", holds=lambda size: size == 0)


def check_pins_of_the_host(cluster):
    with _client(cluster, "host") as client:

        def pinned_bytes():
            return sum(node.pinned_bytes for node in client.status())

        for number in (PINNED, UNPINNED):
            _assert_restored(client, number, HOST)
        # The host's pin has moved to two members, beside that of `check_pins_of_a_member`.
        eventually(pinned_bytes, holds=lambda size: size == 3 * PROMPT_BYTES)
        eventually(lambda: not cluster.run_json("status")["hosts"][0]["pinned_bytes"])
        assert client.unpin(prompt(PINNED)[0]) == 2
        eventually(pinned_bytes, holds=lambda size: size == PROMPT_BYTES)


def check_pins_of_a_member(cluster):
    with _client(cluster, "single") as client:
        _assert_only_pin(client, "a", lambda: sum(node.pinned_bytes for node in client.status()))


CHECKS = (
    check_host_locality,
    check_blocks_of_the_hosts_drives,
    check_changes_that_the_host_missed,
    check_changes_that_a_member_missed,
    check_pins_of_the_host,
    check_pins_of_a_member,
)
