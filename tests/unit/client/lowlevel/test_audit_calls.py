"""`AuditCalls` against members that are behind, old, down or rebuilt."""

import asyncio
from types import SimpleNamespace

import pytest

from kvorum.client.lowlevel import audit_calls
from kvorum.core.audit.ledger import Ledger
from kvorum.core.errors import NamespaceNotFoundError, UnavailableError
from kvorum.v1.audit_pb2 import WatchAuditResponse
from tests.unit.consensus.machines.controlling import MEMBERS

DOWN = UnavailableError("refused")


class FakeMetadata:
    map, map_digest, namespace = SimpleNamespace(members=MEMBERS), b"", "n"

    def is_same_cluster(self, other):
        return self is other


class FakeClient:
    """Stands in for a client and its parts. Each call gets the next of `responses`."""

    ReportAudit = WatchAudit = None

    def __init__(self, *responses):
        self.core = self.operations = self.rpc = self.audit = self
        self.use = self.link = self.on_error = lambda *_: self
        self.responses, self.called, self.meta = list(responses), [], FakeMetadata()
        self.calls = audit_calls.AuditCalls(self)

    async def begin(self):
        return self.meta, 0.0

    async def unary_untracked(self, name, *_):
        self.called.append(name)
        if isinstance(response := self.responses.pop(0), Exception):
            raise response
        return response

    def watch(self, version=None):
        return asyncio.run(self.calls.watch(version))


def at(version, **fields):
    return WatchAuditResponse(version=version, ledger={"epoch": version}, **fields)


def test_a_replica_that_is_behind_never_lowers_the_version():
    client = FakeClient(at(3), at(4), at(5), at(2))
    assert client.watch(4) == client.watch() == (5, Ledger(5))


def test_without_a_leader_the_latest_of_all_control_replicas_counts():
    client = FakeClient(at(1, may_be_stale=True), at(2, may_be_stale=True), DOWN)
    assert client.watch() == (2, Ledger(2))
    assert sorted(client.called) == ["k-a-0", "k-b-0", "k-c-0"]


def test_the_member_that_responded_is_tried_first():
    client = FakeClient(DOWN, at(1), at(1))
    assert client.watch() == client.watch()
    assert client.called[0] != client.called[1] == client.called[2]


def test_a_rebuilt_cluster_replaces_the_ledger_with_a_later_version():
    client = FakeClient(at(5), at(1))
    version, _ = client.watch()
    client.meta = FakeMetadata()
    later, ledger = client.watch(version)
    assert later > version
    assert ledger == Ledger(1)
    assert client.calls.resets == 1


def test_only_a_later_generation_is_a_reset():
    generations = [(0, 0), (1, 2), (1, 1), (1, 3), (0, 0), (5, 1)]
    client = FakeClient(*(at(0, created=a, generation=b) for a, b in generations))
    resets = []
    for _ in generations:
        client.watch()
        resets.append(client.calls.resets)
    assert resets == [0, 0, 0, 1, 1, 2]


@pytest.mark.parametrize("generation", [1, 2])
def test_a_deletion_is_one_reset_with_the_next_creation(generation):
    missing = [NamespaceNotFoundError("deleted")] * 6
    first, later = at(0, created=1, generation=1), at(0, created=3, generation=generation)
    client = FakeClient(first, *missing, later)
    client.watch()
    for _ in range(2):
        with pytest.raises(NamespaceNotFoundError):
            client.watch()
        assert client.calls.resets == 1
    client.watch()
    assert client.calls.resets == generation
