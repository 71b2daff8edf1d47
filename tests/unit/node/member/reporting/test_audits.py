"""What the status and the metrics show of a ledger as time passes."""

import asyncio
from types import SimpleNamespace

import pytest

from kvorum.cli.commands.status.audits import audit_headline, audit_tables
from kvorum.consensus.machines.control.audit import EngineEntry, NamespaceAudit
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core.audit.ledger import EngineRecord, EngineState, Finding, FindingState, Ledger
from kvorum.node.member.reporting.audit_metrics import METRICS, SERIES_MAX
from kvorum.node.member.reporting.audits import audit_statuses
from kvorum.v1.audit_messages import ledger_message
from kvorum.v1.audit_status import describe_audit

EVENT_MS = 10**12
DAY_S = 86_400
STOPPED, FINDINGS, TOKENS, _ = METRICS


def shown(ledger, after_s, running=()):
    machine, now_ms = ControlMachine(), EVENT_MS + after_s * 1000
    engines = {
        record.engine: EngineEntry(record.engine, "", now_ms * (record.engine in running), 0, False)
        for record in ledger.engines
    }
    encoded = ledger_message(ledger).SerializeToString()
    machine.audit.tenants["t"] = {"n": NamespaceAudit(1, encoded, 0, engines)}
    statuses = asyncio.run(audit_statuses(SimpleNamespace(machine=machine), now_ms))
    return [describe_audit(status) for status in statuses]


@pytest.mark.parametrize(
    ("state", "running", "after_s", "expected"),
    [
        ("serving", [1], 0, (False, False)),
        ("paused", [1], 0, (True, True)),
        ("paused", [], 200, (True, False)),
        ("faulty_reader", [], 200, (True, False)),
        ("faulty_writer", [], 0, (True, True)),
        ("faulty_writer", [], 900, (True, False)),
        ("faulty_writer", [], DAY_S, (False, False)),
        ("faulty_writer", [1], 9 * DAY_S, (True, True)),
    ],
)
def test_when_an_engine_is_listed_and_when_it_alerts(state, running, after_s, expected):
    ledger = Ledger(engines=(EngineRecord(1, "pod", EngineState(state), EVENT_MS),))
    audits = shown(ledger, after_s, running)
    assert (bool(audits), bool(STOPPED.read(audits))) == expected
    assert bool(audit_headline(audits)) == bool(audits and running)


def test_a_finding_ages_without_further_reports():
    finding = Finding(1, 0, 1, 128, 256, 2, 0, EVENT_MS, EVENT_MS, FindingState.REMOVED)
    ledger = Ledger(1, (finding,), (EngineRecord(2, "pod"),))
    assert TOKENS.read(shown(ledger, 899)) == {("t", "n", "unknown", "", "removed"): 256}
    assert FINDINGS.read(shown(ledger, 900)) == {}
    _, engines, findings = audit_tables(shown(ledger, 900))
    assert engines.rows == [("t/n", "000002", "pod", "gone", "-")]
    assert findings.rows == [("t/n", "removed", "15 min", "128-383", "unknown", "000002")]
    assert shown(ledger, DAY_S) == []


def test_paused_engines_are_limited_and_do_not_hide_a_faulty_one():
    paused = (EngineRecord(n, "pod", EngineState.PAUSED, EVENT_MS + 1) for n in range(1, 100))
    faulty = EngineRecord(0xBAD, "bad", EngineState.FAULTY_WRITER, EVENT_MS)
    audits = shown(Ledger(engines=(*paused, faulty)), 1, running=range(100))
    series = STOPPED.read(audits)
    assert len(series) == SERIES_MAX
    assert ("t", "n", "000bad", "bad", "faulty_writer") in series
    first, *_, last = audit_tables(audits)[1].rows
    assert (first[1], last[0]) == ("000bad", "88 more in --json")
