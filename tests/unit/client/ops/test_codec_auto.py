"""`AutoCodec` compresses only when that is faster by a margin, and probes periodically.

Method: a model of a link and a CPU supplies the measurements; time is an argument.
"""

from __future__ import annotations

import pytest

from kvorum.client.ops.codec import PROBE_S, AutoCodec, Choice

MIB = 1 << 20
BLOCK = 3 * MIB


def store(auto: AutoCodec, now_s: float, link: float, codec: float, ratio: float = 1.5) -> Choice:
    """Simulate one store over a link of `link` bytes per second and return the choice."""
    choice = auto.choose(BLOCK, now_s)
    sent = float(BLOCK)
    if choice is not Choice.RAW:
        sent = BLOCK / ratio
        auto.record_encoded(BLOCK, BLOCK, int(sent), BLOCK / codec)
        auto.record_decoded(BLOCK, BLOCK, BLOCK / (3 * codec))
    auto.record_sent(BLOCK, int(sent), sent / link)
    return choice


def settled(link: float, codec: float, ratio: float = 1.5) -> Choice:
    auto = AutoCodec()
    choices = [store(auto, float(at), link, codec, ratio) for at in range(10)]
    assert choices[:2] == [Choice.RAW, Choice.PROBE]
    assert len(set(choices[2:])) == 1
    return choices[-1]


def test_compression_is_chosen_only_for_a_slow_link_and_compressible_data() -> None:
    assert settled(link=100 * MIB, codec=400 * MIB) is Choice.LOSSLESS
    assert settled(link=3_000 * MIB, codec=400 * MIB) is Choice.RAW
    assert settled(link=100 * MIB, codec=400 * MIB, ratio=1.001) is Choice.RAW


def test_compression_is_probed_again_after_the_probe_interval() -> None:
    auto = AutoCodec()
    for at in range(5):
        store(auto, float(at), link=3_000 * MIB, codec=400 * MIB)
    assert auto.choose(BLOCK, PROBE_S) is Choice.RAW
    assert auto.choose(BLOCK, PROBE_S + 1.5) is Choice.PROBE
    assert auto.choose(BLOCK, PROBE_S + 1.6) is Choice.RAW


def test_choice_switches_to_compression_when_the_link_slows_down() -> None:
    auto = AutoCodec()
    for at in range(5):
        store(auto, float(at), link=3_000 * MIB, codec=400 * MIB)
    choices = [store(auto, 5.0 + at, link=50 * MIB, codec=400 * MIB) for at in range(40)]
    assert choices[0] is Choice.RAW
    assert choices[-1] is Choice.LOSSLESS


def test_choice_does_not_flap_near_break_even() -> None:
    auto = AutoCodec()
    even = 2 * (1 - 1 / 1.5) / (1 / (400 * MIB) + 1 / (1_200 * MIB))  # break-even link speed
    choices = []
    for at in range(60):
        wobble = 1.04 if at % 2 else 0.96
        choices.append(store(auto, at * 0.1, link=even * wobble, codec=400 * MIB))
    assert len(set(choices[2:])) == 1


def test_size_classes_are_independent_and_bounded_in_number() -> None:
    auto = AutoCodec()
    for at in range(5):
        store(auto, float(at), link=100 * MIB, codec=400 * MIB)
    assert auto.choose(BLOCK, 6.0) is Choice.LOSSLESS
    assert auto.choose(BLOCK // 64, 6.0) is Choice.RAW
    for bits in range(200):
        auto.choose(1 << bits, 0.0)
    assert len(auto._classes) <= 33


@pytest.mark.parametrize(("size", "seconds"), [(100, 1e-9), (MIB, 0.0), (MIB, -1.0)])
def test_tiny_samples_and_non_positive_durations_are_ignored(size: int, seconds: float) -> None:
    auto = AutoCodec()
    auto.record_sent(BLOCK, size, seconds)
    assert auto.choose(BLOCK, 1.0) is Choice.RAW
    assert auto.choose(BLOCK, 2.0) is Choice.RAW


def test_fetch_samples_count_towards_the_link_speed() -> None:
    auto = AutoCodec()
    auto.record_fetch(BLOCK, BLOCK, BLOCK / (50 * MIB))
    assert auto.choose(BLOCK, 0.0) is Choice.PROBE
    auto.record_encoded(BLOCK, BLOCK, int(BLOCK / 1.5), BLOCK / (400 * MIB))
    assert auto.choose(BLOCK, 1.0) is Choice.LOSSLESS
    auto.record_sent(BLOCK, BLOCK, BLOCK / (9_000 * MIB))
    assert auto.choose(BLOCK, 2.0) is Choice.LOSSLESS  # stores are fast, fetches are not
    for _ in range(40):
        auto.record_fetch(BLOCK, BLOCK, BLOCK / (9_000 * MIB))
    assert auto.choose(BLOCK, 3.0) is Choice.RAW
