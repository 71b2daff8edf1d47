"""A host between two pages, which `tests/sim/hosts` rarely reaches, and one with a full record."""

from kvorum.consensus.machines.control import host_logs
from kvorum.placement.hosts import changes
from kvorum.placement.hosts.changes import Action, Follower, HostChange, Page, Position, key_of_tag


def replica(*keys):
    logs = host_logs.HostLogs(lambda *_: True)
    deletes = [HostChange("t", "n", Action.DELETE, keys=bytes([key]) * 64) for key in keys]
    logs.record_hosts(None, host_logs.encode_body(1, list(map(host_logs.Append, deletes))))
    return logs


def test_a_delete_that_a_later_one_has_replaced_is_not_taken_as_applied(monkeypatch):
    follower, lagging, current = Follower(), replica(7, 8), replica(7, 8, 7)
    follower.start_at(Position(1, 0))
    poll = follower.poll(0.0)
    late_page = lagging.read(poll.position)
    monkeypatch.setattr(host_logs, "PAGE_BYTES", 1)
    page = current.read(poll.position)
    assert [change.number for change in follower.receive(poll, page)] == [2]
    follower.advance(poll, page)

    assert not follower.has_applied(1)
    assert follower.receive(poll, late_page) is None
    assert lagging.read(follower.position) is None

    poll = follower.poll(1.0)
    page = current.read(poll.position)
    assert [change.number for change in follower.receive(poll, page)] == [3]
    follower.advance(poll, page)
    assert (follower.has_applied(3), follower.confirmed_s) == (True, 1.0)


def test_a_full_record_cancels_no_copy_that_a_change_has_not_named(monkeypatch):
    monkeypatch.setattr(changes, "NAMED_MAX", 2)
    follower, keys = Follower(), [bytes([key]) * 64 for key in (1, 99)]
    follower.start_at(Position(1, 0))
    poll = follower.poll(0.0)
    with (
        follower.copying(("t", "n"), keys[:1]) as named,
        follower.copying(("t", "n"), keys[1:]) as unnamed,
        follower.copying(("t", "other"), keys) as other,
    ):
        follower.receive(poll, replica(*range(9)).read(poll.position))
    assert [copy.is_outdated for copy in (named, unnamed, other)] == [True, False, False]
    assert follower.last_change(("t", "n"), keys[:1]) >= 2
    assert follower.last_change(("t", "other"), keys) == 0


def test_a_host_sends_no_copy_that_needs_an_erasure_which_it_has_not_ended():
    follower, name = Follower(), ("t", "n")
    follower.start_at(Position(1, 4))
    poll = follower.poll(0.0)
    erasure = HostChange(*name, Action.ERASE, keys=key_of_tag(7), number=5)
    page = Page([erasure], Position(1, 5))
    with follower.copying(name, [bytes(64)]) as copy:
        assert follower.receive(poll, page) == [erasure]
    assert copy.is_outdated
    follower.erasing.add(5)
    follower.advance(poll, page)
    assert follower.last_change(name, [bytes(64)]) == 5
    assert (follower.has_applied(4), follower.has_applied(5)) == (True, False)
    follower.erasing.clear()
    assert follower.has_applied(5)
