"""Which serial a host's poll confirms, and which hosts a member then names as unconfirmed."""

import pytest

from kvorum.placement.hosts.serials import Confirmation, Contact, ContactState, Serials


def next_poll(contact):
    return contact.state, contact.serial, contact.may_wait(needs_lease=False)


def test_a_host_confirms_only_a_response_that_it_has_applied():
    contact = Contact()
    assert next_poll(contact) == (ContactState.PROBING, 0, False)
    contact.on_response(4, reported_serving=False)
    assert next_poll(contact) == (ContactState.CATCHING_UP, 0, False)
    contact.on_caught_up()
    assert next_poll(contact) == (ContactState.ANNOUNCING, 4, False)
    contact.on_response(5, reported_serving=True)
    assert next_poll(contact) == (ContactState.CATCHING_UP, 0, False)
    contact.on_caught_up()
    assert next_poll(contact) == (ContactState.FOLLOWING, 5, True)
    assert not contact.may_wait(needs_lease=True)
    contact.on_failure()
    assert next_poll(contact) == (ContactState.PROBING, 0, False)


@pytest.mark.parametrize("may_wait", [False, True])
def test_the_first_poll_of_each_stream_confirms_nothing_and_is_not_held(may_wait):
    host, first, second = Confirmation("gpu"), object(), object()
    assert (host.on_poll(first, 90, may_wait=may_wait), host.serial) == (False, 0)
    assert (host.on_poll(first, 2, may_wait=may_wait), host.serial) == (may_wait, 2)
    assert (host.on_poll(second, 90, may_wait=may_wait), host.serial) == (False, 2)
    assert (host.on_poll(second, 0, may_wait=may_wait), host.serial) == (may_wait, 2)


def test_a_change_is_unconfirmed_until_a_host_returns_a_serial_from_after_it():
    serials, listed, unlisted = Serials(), Confirmation("listed"), Confirmation("unlisted")
    listed.confirm(serials.current)
    settlement = serials.settle([listed, unlisted], roster=["listed", "away"])
    assert not serials.is_current(listed.serial)
    assert settlement.unconfirmed() == ["away", "listed", "unlisted"]
    listed.confirm(serials.current)
    assert settlement.unconfirmed() == ["away", "unlisted"]
    serials.advance()
    unlisted.confirm(serials.current)
    assert settlement.unconfirmed() == ["away"]
