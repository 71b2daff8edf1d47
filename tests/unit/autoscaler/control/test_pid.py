"""The PID's anti-windup and derivative filter."""

import pytest

from kvorum.autoscaler.control.pid import INTEGRAL_MAX, Pid
from kvorum.autoscaler.control.settings import ControlSettings

SETTINGS = ControlSettings(shards_min=2, shards_max=20)


def update(pid, planned, *, demand=1.0, elapsed_s=300, frozen=False):
    return pid.update(
        SETTINGS, shards=10, planned=planned, demand=demand, elapsed_s=elapsed_s, frozen=frozen
    )


@pytest.mark.parametrize(
    ("planned", "frozen", "integral"),
    [
        (9, False, INTEGRAL_MAX),
        (5, False, -INTEGRAL_MAX),
        (9, True, 0),
        (99, False, 0),
        (0, False, 0),
    ],
)
def test_the_integral_is_bounded_and_stops_while_frozen_or_saturated(planned, frozen, integral):
    pid = Pid()
    for _ in range(1_000):
        update(pid, planned, frozen=frozen)
    assert pid.integral == integral


def test_the_derivative_of_a_step_is_bounded_and_independent_of_the_interval():
    outputs = []
    for elapsed_s in (0.01, 1, 15):
        pid = Pid(filtered=1.0)
        for _ in range(round(30 / elapsed_s)):
            output = update(pid, 6.5, demand=6.5, elapsed_s=elapsed_s)
        outputs.append(output)
    assert outputs == pytest.approx([outputs[0]] * 3)
    assert 10.5 < outputs[0] < 11
