"""A full restore filter costs only the namespace that has filled it."""

from types import SimpleNamespace

import pytest

from kvorum.node.data import restore_filter
from kvorum.node.data.tombstone_log import namespace_digest
from kvorum.placement.hosts.changes import Action, HostChange
from tests.unit.node.data.test_change_history import OTHER, RECORD
from tests.unit.node.tiers.tiered_driver import key


@pytest.mark.parametrize("action", [Action.DELETE, Action.OVERWRITE])
def test_changes_beyond_the_limit_still_apply_and_spare_other_namespaces(monkeypatch, action):
    monkeypatch.setattr(restore_filter, "CHANGES_MAX", 4)
    missed = restore_filter.RestoreFilter()
    for record, numbers in ((OTHER, range(8)), (RECORD, [0])):
        for number in numbers:
            change = HostChange(*record.id, action, number, 1, key(number))
            missed.add_logged(namespace_digest(record), change)
    rows = SimpleNamespace(
        keys=list(map(key, range(9))), slots=range(9), clocks=[5] * 9, overwrites=[False] * 9
    )
    assert missed.are_unchanged(OTHER, rows).tolist() == [False] * 8 + [True]
    assert missed.are_unchanged(RECORD, rows).tolist() == [False] + [True] * 8
