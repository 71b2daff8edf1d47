"""Goal: compression is chosen where it pays, by a margin, and looked at again from time to time.

Method: a model of a link and of a processor tells the decision what it measured; time is a number.
"""

from __future__ import annotations

import pytest

from kvorum.client.buffers.codec import PROBE_S, AutoCodec, Choice

MIB = 1 << 20
BLOCK = 3 * MIB


def store(auto: AutoCodec, now_s: float, link: float, codec: float, ratio: float = 1.5) -> Choice:
    """One store of a block over a link of so many bytes a second, and what was chosen for it."""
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


def test_a_slow_link_is_worth_compressing_for_and_a_fast_one_is_not() -> None:
    assert settled(link=100 * MIB, codec=400 * MIB) is Choice.LOSSLESS
    assert settled(link=3_000 * MIB, codec=400 * MIB) is Choice.RAW
    assert settled(link=100 * MIB, codec=400 * MIB, ratio=1.001) is Choice.RAW


def test_the_other_way_is_tried_again_when_its_time_has_come() -> None:
    auto = AutoCodec()
    for at in range(5):
        store(auto, float(at), link=3_000 * MIB, codec=400 * MIB)
    assert auto.choose(BLOCK, PROBE_S) is Choice.RAW
    assert auto.choose(BLOCK, PROBE_S + 1.5) is Choice.PROBE
    assert auto.choose(BLOCK, PROBE_S + 1.6) is Choice.RAW


def test_a_link_that_becomes_slow_is_noticed() -> None:
    auto = AutoCodec()
    for at in range(5):
        store(auto, float(at), link=3_000 * MIB, codec=400 * MIB)
    choices = [store(auto, 5.0 + at, link=50 * MIB, codec=400 * MIB) for at in range(40)]
    assert choices[0] is Choice.RAW
    assert choices[-1] is Choice.LOSSLESS


def test_what_is_about_equal_does_not_go_to_and_fro() -> None:
    auto = AutoCodec()
    even = 2 * (1 - 1 / 1.5) / (1 / (400 * MIB) + 1 / (1_200 * MIB))  # where both take as long
    choices = []
    for at in range(60):
        wobble = 1.04 if at % 2 else 0.96
        choices.append(store(auto, at * 0.1, link=even * wobble, codec=400 * MIB))
    assert len(set(choices[2:])) == 1


def test_sizes_are_judged_apart_and_their_number_is_bounded() -> None:
    auto = AutoCodec()
    for at in range(5):
        store(auto, float(at), link=100 * MIB, codec=400 * MIB)
    assert auto.choose(BLOCK, 6.0) is Choice.LOSSLESS
    assert auto.choose(BLOCK // 64, 6.0) is Choice.RAW
    for bits in range(200):
        auto.choose(1 << bits, 0.0)
    assert len(auto._classes) <= 33


@pytest.mark.parametrize(("size", "seconds"), [(100, 1e-9), (MIB, 0.0), (MIB, -1.0)])
def test_samples_that_say_nothing_are_left_out(size: int, seconds: float) -> None:
    auto = AutoCodec()
    auto.record_sent(BLOCK, size, seconds)
    assert auto.choose(BLOCK, 1.0) is Choice.RAW
    assert auto.choose(BLOCK, 2.0) is Choice.RAW


def test_fetches_teach_the_link_before_and_beside_stores() -> None:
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
