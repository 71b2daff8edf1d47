"""The billing state: deduplication, limits and snapshots."""

from decimal import Decimal

import pytest

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.billing import (
    HotPrefix,
    NewTenant,
    Prices,
    Report,
    Totals,
    encode_body,
    encode_import,
)
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core import limits
from kvorum.core.pricing import PriceList
from tests.unit.consensus.machines.proposing import Log, restored

ONE = Totals(1, 16, 0, Decimal("0.2"), Decimal("0.1"))


@pytest.fixture
def log():
    return Log(ControlMachine())


def record(log, tenant="a", namespace="n", day=1, reporter=0, sequence=None):
    sequence = sequence or log.machine.applied + 1
    report = Report(tenant, namespace, day, reporter.to_bytes(16), sequence, ONE)
    assert log.run(Kind.RECORD_USAGE, encode_body([report])).outcome is Outcome.OK


def change(log, setting):
    return log.run(Kind.SET_BILLING, encode_body(setting)).outcome


def test_repeated_and_delayed_reports_count_once_even_on_the_next_day(log):
    for day, sequence in ((1, 1), (1, 1), (1, 2), (1, 1), (1, 3), (2, 3)):
        record(log, day=day, sequence=sequence)
    totals = Totals(3, 48, 0, Decimal("0.6"), Decimal("0.3"))
    assert log.machine.billing.days == {1: {"a": {"n": totals}}}


def test_a_tenant_fills_only_its_own_tables(log, monkeypatch):
    monkeypatch.setattr(limits, "USAGE_REPORTERS_MAX", 4)
    record(log, "quiet", sequence=1)
    for number in range(200):
        record(log, "busy", f"n{number}", reporter=number)
    record(log, "quiet", sequence=1)
    record(log, "quiet", "other")
    billing = log.machine.billing
    assert billing.days[1]["quiet"] == {"n": ONE, "other": ONE}
    assert len(billing.days[1]["busy"]) == 129
    assert billing.days[1]["busy"]["(other)"].requests == 72
    known = [at for at in range(200) if billing.is_recorded("busy", at.to_bytes(16), 1)]
    assert known == [196, 197, 198, 199]


def test_old_days_and_reporters_expire_and_a_wrong_date_costs_one_day(log):
    for day in (*range(1, 402), 90_000):
        record(log, day=day, reporter=day)
    billing = log.machine.billing
    assert sorted(billing.days) == [*range(3, 402), 90_000]
    assert [at for at in range(402) if billing.is_recorded("a", at.to_bytes(16), 1)] == [
        *range(396, 402)
    ]


def test_a_tenant_does_not_inherit_from_a_removed_one_with_its_name(log):
    for scope in (("a", ""), ("b", "")):
        change(log, Prices(*scope, PriceList(3)))
    change(log, HotPrefix("a", "n", "terms", 16, bytes(limits.HOT_KEY_BYTES)))
    for day, namespace in ((1, "n"), (2, "n"), (2, "secret")):
        record(log, day=day, namespace=namespace)
    change(log, NewTenant("a"))
    for day in (2, 2, 3):
        record(log, day=day)
    recovered = Log(ControlMachine())
    for chunk in 2 * list(log.machine.billing.encoded(1 << 20)):
        recovered.run(Kind.IMPORT_BILLING, encode_import(1, 2, chunk))

    for machine in (log.machine, restored(log.machine), recovered.machine):
        billing = machine.billing
        assert (list(billing.prices), billing.hot) == ([("b", "")], {})
        assert billing.tenants_on(2) == ["a", "a~removed"]
        own = [billing.usage_on(day, "a") for day in (1, 2, 3)]
        assert own == [{}, {"n": ONE + ONE}, {"n": ONE}]
        earlier = [billing.usage_on(day, "a~removed") for day in (1, 2, 3)]
        assert earlier == [{"n": ONE}, {"n": ONE, "secret": ONE}, {}]


def test_the_most_specific_prices_apply(log):
    for scope, price in ((("", ""), 2), (("a", ""), 3), (("a", "n"), 0)):
        change(log, Prices(*scope, PriceList(price)))
    found = [log.machine.billing.prices_of(*scope) for scope in ("bn", "am", "an")]
    assert [one.list_price for one in found] == [2, 3, 0]


@pytest.mark.parametrize(
    "limit", ["PRICE_LISTS_MAX", "HOT_PREFIXES_MAX", "NAMESPACE_HOT_PREFIXES_MAX"]
)
def test_a_full_table_allows_replacement_and_removal(log, monkeypatch, limit):
    def entry(name, present=True):
        if limit == "PRICE_LISTS_MAX":
            return Prices("a", name, PriceList() if present else None)
        return HotPrefix("a", "n", name, 16, bytes(16 * present))

    monkeypatch.setattr(limits, limit, 1)
    steps = entry("x"), entry("y"), entry("x"), entry("x", present=False), entry("y")
    assert [change(log, one) is Outcome.CAPACITY for one in steps] == [0, 1, 0, 0, 0]


def test_a_snapshot_holds_the_state_of_its_start(log):
    change(log, Prices("a", "", PriceList("2.5/1M")))
    change(log, HotPrefix("a", "n", "longest", 131_072, bytes(16 * limits.LOOKUP_BLOCKS_MAX)))
    for number in range(3_000):
        record(log, f"t{number % 7}", f"n{number % 100}", number % 5, reporter=-number % 999)
    digest, chunks = log.machine.digest(), log.machine.snapshot()
    record(log, "t1", "n1")
    change(log, HotPrefix("a", "n", "later", 16, bytes(16)))
    assert restored(log.machine, chunks).digest() == digest != log.machine.digest()
    assert vars(restored(log.machine).billing) == vars(log.machine.billing)


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (Kind.RECORD_USAGE, b'[["a","n",1,"",1,[1,1,0,"1","NaN"]]]'),
        (
            Kind.RECORD_USAGE,
            b'[["a","n",1,"",1,[1,1,0,"1","1"]],["a","n",1,"",2,[1,1,0,"1e999","1"]]]',
        ),
        (Kind.SET_BILLING, b'["prices","","",{"list_price":"-1"}]'),
        (Kind.SET_BILLING, b'["row","a","n",1,[1,1,0,"1","1"]]'),
    ],
)
def test_a_malformed_command_changes_nothing(log, kind, body):
    assert log.run(kind, body).outcome is Outcome.MALFORMED
    assert list(log.machine.billing.encoded(1_000)) == []
