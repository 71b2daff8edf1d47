"""Each fact fails exactly the checks that it should, with a reason that names it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvorum.node.control.health.checks import Checks, Facts, GroupFacts, PeerFacts, decide

B, C = PeerFacts("b"), PeerFacts("c")
HEALTHY = Facts(groups=(GroupFacts("shard-0"),), peers=(B, C))


def group(**facts: Any) -> dict[str, Any]:
    return {"groups": (GroupFacts("shard-0", **facts),)}


@pytest.mark.parametrize(
    "facts",
    [
        {},
        group(leaderless_s=2.0),  # an election
        {"data_silent_s": 5.0},
        {"peers": (replace(B, backlog_s=0.5), C)},
        {"is_needed": False, "peers": (replace(B, not_ready="down"),)},
    ],
)
def test_passing_conditions_fail_no_check(facts: dict[str, Any]) -> None:
    assert decide(replace(HEALTHY, **facts)) == Checks((), (), ())


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        ({"draining": True}, "draining"),
        ({"synced": False}, "control group"),
        ({"disk_failure": "EIO"}, "disk failed: EIO"),
        ({"refills": {"b": 7}}, "from b: 7 blocks"),
        ({"fetching_payloads": True}, "strong payloads"),
        ({"missing_zones": 1}, "1 more of the shard's members"),
        (group(halted="ENOSPC"), "halted: ENOSPC"),
        (group(is_voter=False, refused="it lost its disk"), "it lost its disk"),
        (group(leaderless_s=6.0), "no leader"),
        (group(leaderless_s=0.1, caught_up=False), "no leader"),
        (group(caught_up=False), "catching up"),
    ],
)
def test_a_local_problem_fails_only_readiness(facts: dict[str, Any], reason: str) -> None:
    checks = decide(replace(HEALTHY, **facts))
    (found,) = checks.not_ready
    assert reason in found
    assert checks.not_live == checks.not_safe_to_stop == ()


@pytest.mark.parametrize(
    ("peers", "reason"),
    [
        ((replace(B, not_ready="it does not respond"), C), "b is not ready"),
        ((B, replace(C, missing_copies=3)), "c lacks up to 3 copies"),
        ((B, replace(C, backlog_s=9.0)), "9 s behind"),
        ((replace(B, not_ready="it does not respond"),), "b is not ready"),
    ],
)
def test_a_peer_problem_fails_only_safe_to_stop(peers: tuple[PeerFacts, ...], reason: str) -> None:
    checks = decide(replace(HEALTHY, peers=peers))
    (found,) = checks.not_safe_to_stop
    assert reason in found
    assert checks.not_live == checks.not_ready == ()


@pytest.mark.parametrize("peers", [(), (B,)])
def test_a_node_of_a_shard_without_a_spare_member_can_be_stopped(
    peers: tuple[PeerFacts, ...],
) -> None:
    assert decide(replace(HEALTHY, peers=peers)).not_safe_to_stop == ()


def test_only_a_hung_data_process_fails_liveness() -> None:
    hung, starting = decide(replace(HEALTHY, data_silent_s=31.0)), decide(Facts(started=False))
    assert hung.not_live == hung.not_ready == ("the data process has not responded for 31 s",)
    assert starting == Checks((), ("the node is starting",), ("the node is starting",))
