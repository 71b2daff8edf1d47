"""What a client of this version writes before a rollback, and what the last release must then have.

Each round writes the same kinds of data under other names. As a script, this checks all rounds.
`test_upgrade.py` runs the last release's copy of that script, so keep writing what it expects.
"""

import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np

from kvorum.client import Client, NamedValues, NamespacePolicy
from kvorum.client.ops.calls import writing_as
from kvorum.core.audit.ledger import EngineState, FindingState
from kvorum.core.audit.stamps import Stamp, stamps_of
from tests.integration.operations import host_client
from tests.integration.operations.host_client import MODEL, prompt_of
from tests.integration.operations.traffic import SETTINGS, credentials
from tests.integration.support.audits import WRITER, Auditor
from tests.integration.support.prompts import TIMEOUT_S, store

ROUNDS = IN_SNAPSHOT, IN_LOG = 100, 200
"""The first prompt number of each."""
KEPT, PINNED, UNPINNED, DELETED, OVERWRITTEN, DELETED_WHILE_AWAY = range(6)
STAMP = Stamp(engine=0xABCDEF, epoch=3)
HOST_LEASE_S = 3_600
POLICIES = {
    "eventual": NamespacePolicy(),
    "strong": NamespacePolicy(tier="strong"),
    "leased": NamespacePolicy(locality="host", host_lease_s=HOST_LEASE_S),
}


@contextmanager
def _clients(endpoint, prod, first, *, create):
    """Yield a client for each host, and for each of the round's own namespaces."""
    with ExitStack() as stack:
        clients = {
            host: host_client.new_client(endpoint, prod, host) for host in ("gpu-0", "gpu-1")
        }
        for name, policy in POLICIES.items():
            options = credentials(prod) | ({"policy": policy} if create else {"create": False})
            options |= {"fingerprint": MODEL, "zone": "a", "settings": SETTINGS}
            clients[name] = Client(endpoint, namespace=f"{name}-{first}", **options)
        for client in clients.values():
            stack.enter_context(client).connect(TIMEOUT_S)
        yield clients


def write(endpoint, prod, first):
    with _clients(endpoint, prod, first, create=True) as clients:
        _write_on_hosts(clients["gpu-0"], clients["gpu-1"], first)
        for tier in ("eventual", "strong"):
            host_client.store(clients[tier], first + KEPT)
            host_client.store(clients[tier], first + DELETED)
            clients[tier].delete(prompt_of(first + DELETED).tokens)
        values = NamedValues(clients["strong"])
        values.put("kept", b"%d" % first)
        values.put("deleted", b"secret")
        values.delete("deleted")
        engines = Auditor(clients["leased"])
        engines.report(WRITER, name="faulty-pod")
        engines.stop_writer()


def _write_on_hosts(own, other, first):
    with writing_as(STAMP.writer):
        assert host_client.store(own, first + KEPT) == "gpu-0"
    for number in (PINNED, UNPINNED):
        assert host_client.pin(other, first + number) == "gpu-1"
    assert other.unpin(prompt_of(first + UNPINNED).tokens) == 2
    for number in (DELETED, OVERWRITTEN, DELETED_WHILE_AWAY):
        assert host_client.store(other, first + number) == "gpu-1"
    host_client.load(own, first + DELETED)
    assert own.delete(prompt_of(first + DELETED).tokens).unconfirmed == ()
    store(own, _replacement(first), overwrite=True)


def delete_while_away(endpoint, prod):
    """Only the members' log can tell gpu-1, which is stopped, about these deletes."""
    with host_client.new_client(endpoint, prod, "gpu-0") as client:
        client.connect(TIMEOUT_S)
        for first in ROUNDS:
            deleted = client.delete(prompt_of(first + DELETED_WHILE_AWAY).tokens)
            assert deleted.unconfirmed == ("gpu-1",)


def check(endpoint, prod, first):
    with _clients(endpoint, prod, first, create=False) as clients:
        _check_on_hosts(clients["gpu-0"], clients["gpu-1"], first)
        for tier in ("eventual", "strong"):
            host_client.load(clients[tier], first + KEPT)
            assert not _look_up(clients[tier], first + DELETED).tokens, tier
        values = NamedValues(clients["strong"])
        assert values.get("kept").value == b"%d" % first
        assert values.get("deleted") is None
        _, ledger = Auditor(clients["leased"]).read()
    findings = [(one.block, one.writer, one.state, one.differing) for one in ledger.findings]
    assert findings == [(block, WRITER, FindingState.REMOVED, (1, 2)) for block in (11, 12, 13)]
    (writer,) = (record for record in ledger.engines if record.engine == WRITER)
    assert (writer.name, writer.state) == ("faulty-pod", EngineState.FAULTY_WRITER)


def _check_on_hosts(own, other, first):
    # No other node has these two, so they come from the hosts' drives.
    assert host_client.load(own, first + KEPT) == "gpu-0"
    assert host_client.load(other, first + UNPINNED) == "gpu-1"
    groups = np.array([block.group for block in _look_up(own, first + KEPT).blocks], np.uint64)
    assert list(zip(*stamps_of(groups, STAMP.epoch), strict=True)) == [STAMP] * 2
    for client in (own, other):
        host_client.load(client, first + PINNED)
        host_client.load(client, first + OVERWRITTEN, _replacement(first))
        for number in (DELETED, DELETED_WHILE_AWAY):
            assert not _look_up(client, first + number).tokens, f"prompt {first + number} is back"


def _replacement(first):
    return prompt_of(first + OVERWRITTEN).other_kv(first, fingerprint=MODEL)


def _look_up(client, number):
    return client.lookup(prompt_of(number).tokens, budget_s=TIMEOUT_S)


if __name__ == "__main__":
    for first_number in ROUNDS:
        check(sys.argv[1], Path(sys.argv[2]), first_number)
