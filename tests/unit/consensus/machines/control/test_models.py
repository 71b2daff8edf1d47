"""The models' state: each report counts once, the last hour, snapshots and old reports."""

import pytest

from kvorum.consensus.machines.command import Kind
from kvorum.consensus.machines.control.billing import ActivityReport, Totals, encode_body
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.models import Activity
from tests.unit.consensus.machines.controlling import Control
from tests.unit.consensus.machines.proposing import restored

MINUTE_MS = 60_000


@pytest.fixture
def control():
    control = Control(ControlMachine())
    control.create()
    return control


def record(control, sequence, activity):
    report = ActivityReport("t", "n", 0, b"r" * 16, sequence, Totals(), activity)
    control.run(Kind.RECORD_USAGE, encode_body([report]))
    return control.machine.models.find("t", "n")


def test_a_repeated_report_counts_once_and_bills_nothing(control):
    for _ in range(2):
        entry = record(control, 1, Activity(5, 1, {"new": 7}, names=("coder",)))
    assert (entry.totals, entry.names, entry.used_ms) == ({"new": 7}, ("coder",), 5)
    assert not control.machine.billing.days


def test_the_last_hour_moves_and_a_wrong_clock_displaces_one_period(control):
    for minute in range(180):
        entry = record(control, minute + 1, Activity(minute * MINUTE_MS, 1, {"new": 1}))
    assert (entry.totals, entry.recent(179 * MINUTE_MS)) == ({"new": 180}, {"new": 65})
    entry = record(control, 999, Activity(10**6 * MINUTE_MS, 1, {"new": 1}))
    assert entry.recent(179 * MINUTE_MS) == {"new": 60}
    assert entry.recent(300 * MINUTE_MS) == {}


def test_the_state_is_in_snapshots_and_ends_with_its_namespace(control):
    entry = record(control, 1, Activity(5, 9, {"gpu": 3}, True, ("coder",), "{}"))
    assert restored(control.machine).models.entries == {("t", "n"): entry}
    control.delete()
    record(control, 2, Activity(6, 9, {"gpu": 3}))
    assert list(control.machine.models.encoded(1_000)) == []


def test_a_stored_report_without_an_activity_is_applied(control):
    control.run(Kind.RECORD_USAGE, b'[["t","n",1,"cg==",2,[1,3,0,"0","0"]]]')
    assert control.machine.billing.usage_on(1, "t") == {"n": Totals(1, 3)}
    assert not control.machine.models.entries
