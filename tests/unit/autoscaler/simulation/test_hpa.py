"""The HPA baseline follows Kubernetes' rules."""

import pytest

from kvorum.autoscaler.simulation.hpa import Hpa


@pytest.mark.parametrize(
    ("demand", "replicas", "ready", "desired"),
    [
        pytest.param(5.45, 10, 10, 10, id="within the tolerance"),
        pytest.param(5.6, 10, 10, 12, id="beyond it"),
        pytest.param(50, 10, 10, 20, id="at most double"),
        pytest.param(50, 2, 2, 6, id="or four more"),
        pytest.param(50, 30, 30, 40, id="the limit"),
        pytest.param(5.4, 10, 5, 10, id="unready pods count as idle"),
        pytest.param(7, 10, 5, 14, id="and may not be enough"),
    ],
)
def test_scale_up_follows_tolerance_rate_limits_and_readiness(demand, replicas, ready, desired):
    assert Hpa(0.5, replicas, 1, 40).step(demand, replicas, ready) == desired


def test_scale_down_takes_the_highest_recommendation_of_300_s():
    hpa = Hpa(0.5, 10, 2, 40)
    assert [hpa.step(3, 10, 10)] + [hpa.step(0, 10, 10) for _ in range(20)] == [10] * 19 + [6, 2]
