"""Writes and checks what release 0.6.0 introduced, in a cluster with host nodes.

`HOST` stops before a delete and an overwrite, so only the hosts' log can tell it about them.
`OTHER_HOST` pins a prompt and never returns, so only the members can have that prompt.
"""

import contextlib
import hashlib
import time

import numpy as np

from kvorum.client import Client, ClientSettings, KeyExtras, NamespacePolicy
from kvorum.client.engines.shared.keyed import KeyedStore, keyed_fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.ops.calls import writing_as
from kvorum.core.audit.ledger import EngineState, FindingState
from kvorum.core.audit.stamps import Stamp, stamps_of
from tests.compat import whole_rows
from tests.compat.stored_state import FINGERPRINT, HOST_PORTS, TIMEOUT_S, prompt
from tests.integration.support.audits import WRITER, auditor
from tests.integration.support.settling import eventually

HOST, OTHER_HOST = HOST_PORTS
HOST_TOKEN_FILE = "host.token"  # noqa: S105  # a file's name
KEPT, STAMPED, DELETED, OVERWRITTEN, REPLACEMENT, PINNED, UNPINNED = range(7)
PROMPT_BYTES = prompt(PINNED)[1].nbytes
PIN_COPIES = 2
LEASES_S = {"chat": 3_600, "updated": 7_200}
"""The host lease of each namespace. One gets it at its creation, and the other from an update."""
STAMP = Stamp(engine=0xABCDEF, epoch=3)
DISPUTED_BLOCK = 14
ROW_TOKENS = list(range(300))
"""Two packs of eight rows, and two single rows."""
ROW_EXTRAS = KeyExtras(cache_salt=b"salt")


@contextlib.contextmanager
def _client(cluster, host, namespace="chat", policy=None):
    """Connect to a namespace. Without a policy it must exist."""
    options = {"policy": policy} if policy else {"create": False}
    with Client(
        cluster.endpoints,
        namespace=namespace,
        fingerprint=FINGERPRINT,
        zone="a",
        settings=ClientSettings(host=host),
        **options,
    ) as client:
        client.connect(TIMEOUT_S)
        yield client


def _look_up(client, number):
    return client.lookup(prompt(number)[0], budget_s=TIMEOUT_S)


def _assert_restored(client, number):
    hit = eventually(lambda: _look_up(client, number), holds=lambda hit: hit.tokens == 32)
    assert client.fetch(hit).kv.tobytes() == prompt(number)[1].tobytes()


def _wait_for_pins(client, prompts):
    eventually(
        lambda: sum(node.pinned_bytes for node in client.status()),
        f"{prompts} pinned prompts on the members",
        holds=lambda size: size == prompts * PIN_COPIES * PROMPT_BYTES,
    )


def _row_store(cluster):
    settings = ConnectorSettings(endpoints=tuple(cluster.endpoints), zone="a", host=HOST)
    return contextlib.closing(KeyedStore(settings, keyed_fingerprint("dense", "rows"), 16))


def _rows():
    numbers = range(len(ROW_TOKENS) // 16)
    return {(0, n): hashlib.shake_256(bytes([n])).digest(whole_rows.ROW_BYTES) for n in numbers}


def _write_namespaces(cluster):
    policy = NamespacePolicy(codec="raw", locality="host", host_lease_s=LEASES_S["chat"])
    with _client(cluster, HOST, policy=policy) as client:
        for number in (KEPT, DELETED, OVERWRITTEN):
            assert client.store(*prompt(number)).stored == 2
        with writing_as(STAMP.writer):
            assert client.store(*prompt(STAMPED)).stored == 2
    with _client(cluster, HOST, "updated", NamespacePolicy(locality="host")):
        flags = f"--host-lease {LEASES_S['updated']} --member-replicas 3"
        cluster.run_json(f"namespace update updated {flags}", check=True)


def write_ledger(cluster):
    with auditor(cluster, "audited") as engines:
        engines.report(WRITER, name="faulty-pod")
        engines.stop_writer()
        engines.report(3, DISPUTED_BLOCK, writer=7)


def _write_packs(cluster):
    with _row_store(cluster) as store:
        whole_rows.write(store, ROW_TOKENS, ROW_EXTRAS, _rows())


def _write_changes_and_pins(cluster):
    with _client(cluster, OTHER_HOST) as client:
        assert client.delete(prompt(DELETED)[0]).unconfirmed == (HOST,)
        stored = client.store(prompt(OVERWRITTEN)[0], prompt(REPLACEMENT)[1], overwrite=True)
        assert stored.stored == 2
        for number in (PINNED, UNPINNED):
            assert client.store(*prompt(number)).stored == 2
            assert client.pin(prompt(number)[0]) == 2
        assert client.unpin(prompt(UNPINNED)[0]) == 2
        _wait_for_pins(client, 1)


def write(cluster, prelude):
    with cluster.running(prelude=prelude):
        rotate = f"token rotate host --output {HOST_TOKEN_FILE} --cluster cluster.toml"
        cluster.run_json(rotate, check=True)
        with cluster.running_host(HOST, HOST_TOKEN_FILE):
            _write_namespaces(cluster)
            write_ledger(cluster)
            _write_packs(cluster)
        with cluster.running_host(OTHER_HOST, HOST_TOKEN_FILE):
            _write_changes_and_pins(cluster)
        for size in range(1, 17):  # so that a snapshot has all of the above
            cluster.run_json(f"quota set default {size}GiB --cluster cluster.toml", check=True)
        time.sleep(2)  # for replication and snapshots


def check_host_leases_and_member_replicas(cluster):
    shown = {name: cluster.run_json(f"namespace show {name}") for name in LEASES_S}
    assert {name: one["policy"]["host_lease_s"] for name, one in shown.items()} == LEASES_S
    assert shown["updated"]["member_replicas"] == 3


def check_log_of_the_hosts(cluster):
    """A host whose position is not in the log would discard `KEPT` too."""
    with _client(cluster, HOST) as client:
        _assert_restored(client, KEPT)
        assert _look_up(client, DELETED).tokens == 0
        assert _look_up(client, OVERWRITTEN).tokens == 0  # the other host is not running


def check_roster(cluster):
    """The members know that the other host has drives, although it has not contacted this run."""
    with _client(cluster, HOST) as client:
        assert client.delete(prompt(DELETED)[0]).unconfirmed == (OTHER_HOST,)


def check_stamps(cluster):
    with _client(cluster, HOST) as client:
        _assert_restored(client, STAMPED)
        hit = _look_up(client, STAMPED)
    groups = np.array([block.group for block in hit.blocks], np.uint64)
    engines, epochs = stamps_of(groups, STAMP.epoch)
    assert list(zip(engines, epochs, strict=True)) == [STAMP] * 2


def check_audit_ledger(cluster):
    with auditor(cluster, "audited", create=False) as engines:
        _, ledger = engines.read()
    assert ledger.epoch > 0
    assert [(x.block, x.writer, x.state, x.differing) for x in ledger.findings] == [
        *((block, WRITER, FindingState.REMOVED, (1, 2)) for block in (11, 12, 13)),
        (DISPUTED_BLOCK, 7, FindingState.DISPUTED, (3,)),
    ]
    (writer,) = (record for record in ledger.engines if record.engine == WRITER)
    assert (writer.name, writer.state) == ("faulty-pod", EngineState.FAULTY_WRITER)


def check_pins_on_the_members(cluster):
    with _client(cluster, HOST) as client:
        _wait_for_pins(client, 1)
        _assert_restored(client, PINNED)
        assert client.unpin(prompt(PINNED)[0]) == 2
        _wait_for_pins(client, 0)


def check_packs(cluster):
    def restore():
        found, rows = whole_rows.restore(store, ROW_TOKENS, ROW_EXTRAS)
        return found.packed(0), found.tokens, rows

    with _row_store(cluster) as store:
        eventually(restore, "the rows", holds=lambda found: found == (16, 288, _rows()))


CHECKS = (
    check_host_leases_and_member_replicas,
    check_log_of_the_hosts,
    check_roster,
    check_stamps,
    check_audit_ledger,
    check_pins_on_the_members,
    check_packs,
)
