"""The batching of usage reports, on a control machine without replication."""

import asyncio
from types import SimpleNamespace

import pytest

from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core.errors import OverloadedError, UnavailableError
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.groups import reports, usage
from kvorum.placement.topology import ClusterMap
from kvorum.v1 import usage_pb2
from tests.unit.consensus.machines.controlling import MEMBERS, SLOTS
from tests.unit.consensus.machines.proposing import Log

CLOCK = SimpleNamespace(now_ms=lambda: 0, running_ms=lambda: 0, unix_ms=lambda: 0)


class Node(Log):
    """Stands in for `Groups` and its control group."""

    def __init__(self):
        super().__init__(ControlMachine())
        self.control = self
        self.map_store = SimpleNamespace(map=ClusterMap("kvorum", 1, MEMBERS, SLOTS))
        self.membership = Membership(self.map_store.map, "k-a-0", CLOCK, 3_000)
        self.recorder = usage.UsageRecorder(self, self.membership, CLOCK)

    async def read_control(self, _deadline_s):
        return self.machine

    async def submit(self, kind, body, _deadline_s):
        return self.run(kind, body)

    async def report_all(self, tenants):
        running = asyncio.ensure_future(self.recorder.run())
        spans = [usage_pb2.UsageSpan(tokens=2**20, count=2**20)]
        requests = (
            usage_pb2.ReportUsageRequest(
                namespace="n" * 128, reporter=at.to_bytes(16), sequence=2**64 - 1, spans=spans
            )
            for at in range(len(tenants))
        )
        calls = map(self.recorder.record, tenants, requests)
        results = await asyncio.gather(*calls, return_exceptions=True)
        running.cancel()
        return results


def test_many_reports_take_few_entries_and_no_tenant_waits_for_another(monkeypatch):
    monkeypatch.setattr(reports, "PROPOSAL_INTERVAL_S", 0)
    node = Node()
    for name in ("k-b-0", "k-c-0"):
        node.membership.record_address(name, "127.0.0.1:1")
    busy = [letter * 128 for letter in "abc" for _ in range(130)]
    results = asyncio.run(node.report_all([*busy, "quiet"]))
    assert [type(one) for one in results if one] == [OverloadedError] * 6
    assert len(node.commands) == 2
    assert b"quiet" in node.commands[0][1]
    assert [rows["n" * 128].requests >> 20 for rows in node.machine.billing.days[0].values()] == [
        *[128] * 3,
        1,
    ]


@pytest.mark.parametrize("addresses", [{"k-c-0": ""}, {}], ids=["legacy", "no heartbeat yet"])
def test_nothing_is_proposed_unless_every_replica_is_upgraded(monkeypatch, addresses):
    monkeypatch.setattr(usage, "_PROPOSAL_S", 0.01)
    node = Node()
    for name, address in {"k-b-0": "127.0.0.1:1", **addresses}.items():
        node.membership.record_address(name, address)
    (error,) = asyncio.run(node.report_all(["a"]))
    assert isinstance(error, UnavailableError)
    assert node.commands == []


@pytest.mark.parametrize("has_started", [False, True])
def test_an_unseen_member_that_is_down_blocks_only_the_first_command(monkeypatch, has_started):
    node = Node()
    node.membership.record_address("k-b-0", "127.0.0.1:1")
    monkeypatch.setattr(CLOCK, "running_ms", lambda: 60_000)
    if has_started:
        node.machine.billing.days[0] = {}
    (error,) = asyncio.run(node.report_all(["a"]))
    assert (error is None, len(node.commands)) == (has_started, has_started)
