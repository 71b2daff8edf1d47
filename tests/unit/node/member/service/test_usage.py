"""Paging and filtering of daily usage, from the admin client to the handler."""

import asyncio
import datetime as dt
from types import SimpleNamespace

import pytest

from kvorum.client.admin.billing import Billing
from kvorum.consensus.machines.control.billing import Totals
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.node.control.auth import Caller
from kvorum.node.member.service import usage

ROWS = [
    (day, tenant, name) for day in (1, 2, 3) for tenant in ("a", "a-") for name in ("(other)", "n")
]


def read(totals, **filters):
    machine = ControlMachine()
    for day, tenant, name in reversed(ROWS):
        machine.billing.days.setdefault(day - 1, {}).setdefault(tenant, {})[name] = totals

    async def read_control(_deadline_s):
        return machine

    node = SimpleNamespace(
        authorizer=SimpleNamespace(caller=lambda *_: Caller(is_admin=True)),
        groups=SimpleNamespace(read_control=read_control),
    )
    link = SimpleNamespace(usage=usage.UsageService(node, None))
    caller = SimpleNamespace(call=lambda method, request, **_: method(link)(request, None))
    return asyncio.run(Billing(caller).usage(**filters))


@pytest.mark.parametrize("page_rows", [1, 5, 12])
def test_pages_cover_the_selected_rows_once(monkeypatch, page_rows):
    def keys(**filters):
        return [(row.day.day, row.tenant, row.namespace) for row in read(Totals(), **filters)]

    monkeypatch.setattr(usage, "PAGE_ROWS_MAX", page_rows)
    assert keys() == ROWS
    assert keys(since=dt.date(1970, 1, 2), until=dt.date(1970, 1, 2)) == ROWS[4:8]
    assert keys(tenant="a-", namespace="n") == ROWS[3::4]


def test_absurd_counts_of_one_tenant_do_not_fail_the_operators_report():
    assert read(Totals(cached_tokens=2**70))[0].cached_tokens == 2**64 - 1
