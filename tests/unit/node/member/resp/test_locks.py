"""The lock table: conflicts, the order of grants, and what is left afterwards."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.core.errors import DeadlineError
from kvorum.node.member.resp.locks import LockTable

WANTED = st.dictionaries(st.sampled_from("abc"), st.booleans(), min_size=1)


def conflict(one, other):
    return any(one.wanted[name] or other.wanted[name] for name in one.wanted.keys() & other.wanted)


@given(st.lists(WANTED | st.integers(0, 9), max_size=20))
def test_a_ticket_waits_exactly_while_an_earlier_one_conflicts_with_it(events):
    """An integer releases a ticket, which may still be waiting."""
    table, tickets = LockTable(), []
    for event in events:
        if isinstance(event, dict):
            tickets.append(table.request(event))
        elif tickets:
            table.release(tickets.pop(event % len(tickets)))
        for at, ticket in enumerate(tickets):
            assert bool(ticket.missing) == any(conflict(ticket, one) for one in tickets[:at])
    for ticket in tickets:
        table.release(ticket)
    assert not table._locks


async def test_a_wait_ends_with_a_retryable_error():
    table = LockTable()
    table.request({"a": True})
    with pytest.raises(DeadlineError):
        await table.request({"a": False}).wait(0)
