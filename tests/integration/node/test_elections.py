"""Real nodes log their groups' elections."""

import re

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow


def last_election(log, group="shard-0"):
    found = re.findall(rf"leader elected: group={group} leader=(\S+) term=(\d+)", log.read_text())
    return max(((int(term), leader) for leader, term in found), default=(0, None))


@pytest.mark.parametrize("group", ["shard-0", "control"])
@pytest.mark.smoke
def test_a_sole_voter_logs_its_election(process, group):
    eventually(lambda: last_election(process.log, group)[1] == "kvorum-a-0")


def test_a_paused_leader_logs_its_loss_and_all_nodes_log_a_later_term():
    with LocalCluster(LocalSettings(memory_bytes=16 << 20)) as cluster:
        logs = {member.name: cluster.process(member.name).log for member in cluster.members}
        term, leader = max(map(last_election, logs.values()))
        cluster.pause(leader)
        eventually(lambda: any(last_election(log)[0] > term for log in logs.values()))
        cluster.resume(leader)
        eventually(lambda: all(last_election(log)[0] > term for log in logs.values()))
        assert f"leadership lost: group=shard-0 term={term}\n" in logs[leader].read_text()
