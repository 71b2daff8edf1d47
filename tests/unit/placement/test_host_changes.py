"""A host that is between two pages. The simulation in `tests/sim/hosts` rarely gets here."""

from kvorum.consensus.machines.control import host_logs
from kvorum.placement.host_changes import Action, Follower, HostChange, Position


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
