"""What the node `a` logs for a sequence of leader changes."""

import logging

import pytest

from kvorum.consensus.interface import LeaderChanged
from kvorum.node.member.groups.elections import ElectionLogger


@pytest.fixture
def logged(caplog):
    def lines(*changes):
        logger = ElectionLogger("control", "a")
        with caplog.at_level(logging.INFO):
            for leader, term in changes:
                logger.on_event(LeaderChanged(leader, term))
        return caplog.messages

    return lines


@pytest.mark.parametrize("between", [[], [(None, 1), (None, 2)]])
def test_a_leader_logs_its_election_its_loss_and_its_successor(logged, between):
    assert logged((None, 0), ("a", 1), *between, ("b", 3)) == [
        "leader elected: group=control leader=a term=1",
        "leadership lost: group=control term=1",
        "leader elected: group=control leader=b term=3",
    ]


def test_an_unreliable_link_to_the_leader_is_logged_once_per_term(logged):
    assert logged(*[("b", 1), (None, 1)] * 100, ("b", 2), (None, 3)) == [
        "leader elected: group=control leader=b term=1",
        "leader lost: group=control leader=b term=1",
        "leader elected: group=control leader=b term=2",
        "leader lost: group=control leader=b term=2",
    ]
