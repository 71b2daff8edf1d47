"""The batching of usage reports, on a control machine without replication."""

import asyncio
from types import SimpleNamespace

from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core.errors import OverloadedError
from kvorum.node.member.groups import reports, usage
from kvorum.node.member.groups.buffer_reasons import BufferReasons
from kvorum.v1 import usage_pb2
from tests.unit.consensus.machines.proposing import Log

CLOCK = SimpleNamespace(unix_ms=lambda: 0)


class Node(Log):
    """Stands in for `Groups` and its control group."""

    def __init__(self):
        super().__init__(ControlMachine())
        self.control = self
        self.recorder = usage.UsageRecorder(self, CLOCK, BufferReasons())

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
    busy = [letter * 128 for letter in "abc" for _ in range(130)]
    results = asyncio.run(node.report_all([*busy, "quiet"]))
    assert [type(one) for one in results if one] == [OverloadedError] * 6
    assert len(node.commands) == 2
    assert b"quiet" in node.commands[0][1]
    assert [rows["n" * 128].requests >> 20 for rows in node.machine.billing.days[0].values()] == [
        *[128] * 3,
        1,
    ]
