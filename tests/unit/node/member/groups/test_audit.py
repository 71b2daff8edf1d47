"""Recording and watching audit reports, on a control machine without replication."""

import asyncio

import pytest

from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core import limits
from kvorum.core.audit import rules
from kvorum.core.audit.ledger import ACTIVE_S
from kvorum.core.errors import InternalError, NamespaceNotFoundError, QuotaError
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.groups import audit, reports
from tests.integration.support.audits import report_of
from tests.unit.consensus.machines.controlling import Control

NAME = NamespaceId("t", "n")


class FakeNode(Control):
    """Stands in for `Groups`, its control group and the clock."""

    def __init__(self):
        super().__init__(ControlMachine())
        self.create()
        self.commands.clear()
        self.control, self.time_ms, self.notify = self, 10**12, lambda _: None

    def unix_ms(self):
        return self.time_ms

    def subscribe(self, callback):
        self.notify = callback

    async def read_control(self, _deadline_s):
        return self.machine

    async def submit(self, kind, body, _deadline_s):
        result = self.run(kind, body)
        self.notify(None)
        return result

    async def record(self, *sent):
        recorder = audit.AuditRecorder(self, self)
        running = asyncio.ensure_future(recorder.run())
        try:
            return await asyncio.gather(*(recorder.record(NAME, report) for report in sent))
        finally:
            assert not running.done()
            running.cancel()

    def proposals(self, *sent):
        before = len(self.commands)
        asyncio.run(self.record(*sent))
        return len(self.commands) - before


def test_only_changes_and_due_heartbeats_are_proposed():
    node = FakeNode()
    assert node.proposals(*map(report_of, range(1, reports.TENANT_REPORTS_MAX + 1))) == 1
    assert node.proposals(report_of(1, matches=5)) == 0
    node.time_ms += int(audit.REFRESH_S * 1000)
    for report in (report_of(1), report_of(1, deleted_blocks=2), report_of(1, 11)):
        assert [node.proposals(report) for _ in range(2)] == [1, 0]
    assert audit.find_audit(node.machine, NAME).version == 1


def test_the_rules_get_all_names_and_only_the_engines_that_count(monkeypatch):
    node, given = FakeNode(), {}
    node.proposals(report_of(1))
    node.time_ms += int(ACTIVE_S * 1000) + 1
    node.proposals(report_of(2), report_of(3, is_advisory=True))
    monkeypatch.setattr(rules, "apply", lambda ledger, _, **more: given.update(more) or ledger)
    node.proposals(report_of(4))
    assert given["names"] == {engine: f"pod-{engine}" for engine in (1, 2, 3, 4)}
    assert given["active"] == {2, 4}


def test_the_heartbeats_of_uninvolved_engines_share_one_run_of_the_rules(monkeypatch):
    node, seen = FakeNode(), []
    node.proposals(report_of(9, 11))
    monkeypatch.setattr(rules, "apply", lambda ledger, sent, **_: seen.append(sent) or ledger)
    node.proposals(*map(report_of, range(1, 9)))
    node.proposals(*map(report_of, range(1, 10)), report_of(10, 12))
    assert [report.engine for report in seen] == [1, 9, 10]


def test_members_that_conflict_apply_the_rules_again():
    async def run():
        await asyncio.gather(*(node.record(report_of(n, n, writer=n + 8)) for n in (1, 2, 3)))

    node = FakeNode()
    asyncio.run(run())
    ledger = audit.decode_ledger(audit.find_audit(node.machine, NAME).ledger)
    assert {finding.block for finding in ledger.findings} == {1, 2, 3}
    assert len(node.commands) > 3


def test_failures_reach_the_sender_and_leave_the_recorder_running(monkeypatch):
    node = FakeNode()
    monkeypatch.setattr(limits, "AUDIT_TENANT_BYTES_MAX", 1)
    with pytest.raises(QuotaError):
        node.proposals(report_of(1, 11))
    monkeypatch.setattr(rules, "apply", None)
    with pytest.raises(InternalError):
        node.proposals(report_of(1))
    node.delete()
    with pytest.raises(NamespaceNotFoundError):
        node.proposals(report_of(1))


def test_a_watch_ends_at_a_later_version_a_timeout_or_a_deletion():
    async def run():
        node = FakeNode()
        watches = audit.LedgerWatches(node)
        current, ahead = (asyncio.ensure_future(watches.wait_newer(NAME, n, 600)) for n in (0, 1))
        await node.record(report_of(1))
        assert (await watches.wait_newer(NAME, 0, 0.001)).version == 0
        assert not current.done()
        await node.record(report_of(1, 11))
        assert (await current).version == 1
        node.delete()
        node.notify(None)
        with pytest.raises(NamespaceNotFoundError):
            await ahead

    asyncio.run(run())
