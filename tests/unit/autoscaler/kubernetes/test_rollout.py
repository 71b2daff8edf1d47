"""Rollouts against a model of pods that take a random time to stop, start and become ready."""

import random

import pytest

from kvorum.autoscaler.kubernetes.objects import StatefulSet
from kvorum.autoscaler.kubernetes.rollout import Fleet, next_restart, not_running
from tests.unit.autoscaler.kubernetes.fake_api import pod

SHARDS = range(3)


class Model:
    """Pods of the revision "crashes" never start, and those of "unready" never become ready."""

    def __init__(self, seed):
        self.rng, self.now_s = random.Random(seed), 0
        self.pods = {(zone, shard): pod(zone, shard) for zone in "abc" for shard in SHARDS}

    def run(self, revision, steps):
        for _ in range(steps):
            sets = dict.fromkeys("abc", StatefulSet(len(SHARDS), revision))
            fleet = Fleet("kvorum", sets, tuple(self.pods.values()))
            down = [missing for zone in sets if (missing := fleet.unavailable(zone, SHARDS))]
            assert len(down) <= 1
            assert sum(map(len, down)) <= 2
            restart = next_restart(fleet, SHARDS, 2)
            for one in (*not_running(fleet), *(restart.now + restart.if_safe if restart else ())):
                self.pods[one.zone, one.shard] = one._replace(is_terminating=True)
            self._advance(self.rng.choice(list(self.pods)), revision)

    def _advance(self, seat, revision):
        one = self.pods[seat]
        if one.is_terminating:
            self.now_s += 1
            self.pods[seat] = pod(
                *seat, revision, is_started=False, is_ready=False, created_s=self.now_s
            )
        elif not one.is_started:
            self.pods[seat] = one._replace(is_started=one.revision != "crashes")
        else:
            self.pods[seat] = one._replace(is_ready=one.revision != "unready")


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("middle", ["v2", "crashes", "unready"])
def test_one_zone_is_disrupted_at_a_time_and_a_rollback_completes(seed, middle):
    model = Model(seed)
    model.run(middle, model.rng.randrange(150))
    model.run("v1", 500)
    assert all(one._replace(created_s=0) == pod(*seat) for seat, one in model.pods.items())


def test_a_failed_zone_goes_first_and_holds_back_the_others():
    sets = dict.fromkeys("abc", StatefulSet(1, "v2"))
    failed = pod("b", 0, is_ready=False)
    assert next_restart(Fleet("kvorum", sets, (pod("a", 0), failed, pod("c", 0))), {0}, 8).now == (
        failed,
    )
    restart = next_restart(Fleet("kvorum", sets, (pod("a", 0), pod("c", 0))), {0}, 8)
    assert restart == ("the rollout is waiting for kvorum-b-0", (), ())


def test_nothing_restarts_while_two_zones_are_disrupted():
    sets = dict.fromkeys("abc", StatefulSet(2, "v2"))
    pods = [pod(z, n, is_ready=n == 1 or z == "c") for z in "abc" for n in (0, 1)]
    restart = next_restart(Fleet("kvorum", sets, tuple(pods)), {0, 1}, 8)
    assert restart == ("the rollout is waiting for kvorum-a-0, kvorum-b-0", (), ())


def test_nothing_restarts_before_the_new_revision_is_known():
    fleet = Fleet("kvorum", {"a": StatefulSet(1, "")}, (pod("a", 0, is_started=False),))
    assert (next_restart(fleet, {0}, 8), not_running(fleet)) == (None, [])


def test_a_bad_template_does_not_spread_to_a_pod_that_restarts():
    down = {"is_started": False, "is_ready": False}
    bad, restarting = pod("a", 0, "v2", created_s=1, **down), pod("b", 0, **down)
    pods = (bad, restarting, pod("c", 0, is_ready=False))
    upgrade, rollback = (
        Fleet("kvorum", dict.fromkeys("abc", StatefulSet(1, v)), pods) for v in ("v2", "v1")
    )
    assert (not_running(upgrade), not_running(rollback)) == ([], [bad])
