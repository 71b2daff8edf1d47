"""Audit reports and ledgers on the wire."""

import pytest

from kvorum.core.audit.ledger import (
    ENGINES_MAX,
    FINDINGS_MAX,
    Comparison,
    EngineRecord,
    EngineState,
    Finding,
    FindingState,
    Ledger,
    Opinion,
    Report,
)
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.limits import AUDIT_LEDGER_BYTES_MAX
from kvorum.v1 import audit_pb2
from kvorum.v1.audit_messages import ledger_message, ledger_of, report_message, report_of

LARGEST = 2**64 - 1


def test_a_report_keeps_every_field():
    opinions = tuple(Opinion(comparison, LARGEST, 2, 3, 4, 5) for comparison in Comparison)
    report = Report(1, "pöd", opinions, 6, 7, is_advisory=True)
    assert report_of(report_message(report)) == report


def test_a_full_ledger_keeps_every_field_and_fits_its_limit():
    voters = tuple(range(2**23, 2**23 + 16))
    findings = tuple(
        Finding(LARGEST, 1, 2, 3, 4, 5, 6, 2**41, 2**42, state, voters, voters[1:], voters[2:], 7)
        for state in FindingState
    )
    engines = tuple(EngineRecord(2**23, "n" * 128, state, 2**41, 2**42, 3) for state in EngineState)
    ledger = Ledger(
        9, (findings * FINDINGS_MAX)[:FINDINGS_MAX], (engines * ENGINES_MAX)[:ENGINES_MAX]
    )
    assert ledger_of(ledger_message(ledger)) == ledger
    assert ledger_message(ledger).ByteSize() <= AUDIT_LEDGER_BYTES_MAX


def test_states_of_a_later_release_fail_closed():
    ledger = ledger_of(audit_pb2.AuditLedger(findings=[{"state": 99}], engines=[{"state": 99}]))
    assert (ledger.findings[0].state, ledger.engines[0].state) == ("disputed", "paused")


def test_the_sender_makes_any_name_valid():
    assert report_of(report_message(Report(1, "a\n\udc80" + "ü" * 99))).name == "a??" + "ü" * 62


@pytest.mark.parametrize(
    "fields",
    [
        {"engine": 0},
        {"engine": 2**24},
        {"name": "ü" * 65},
        {"name": "\x1b[2J"},
        {"opinions": [{"comparison": 1}] * 33},
        {"opinions": [{"comparison": 0}]},
        {"opinions": [{"comparison": 99}]},
        {"opinions": [{"comparison": 1, "writer": 2**24}]},
    ],
)
def test_an_invalid_report_is_rejected(fields):
    with pytest.raises(InvalidArgumentError):
        report_of(audit_pb2.AuditReport(**{"engine": 1} | fields))
