"""Which holders a host avoids, at the sizes and rates of a real fleet."""

import asyncio
import contextlib
from unittest import mock

import pytest

from kvorum.core.errors import OverloadedError, UnavailableError
from kvorum.node.control.holders.holder_health import (
    BRIEF_S,
    SUSPECTS_MAX,
    HolderHealth,
    RecentCopies,
)
from kvorum.node.control.holders.peers import CopyProgress, HostPeers
from kvorum.node.control.holders.remote_blocks import Copy, RemoteBlocks
from kvorum.v1 import host_pb2

GB = 10**9


@pytest.fixture
def health():
    """Ten holders have sent 4 GB/s."""
    health = HolderHealth()
    for number in range(10):
        health.record_copy(f"gpu-{number}", 4 * GB, -1, 0)
    return health


@pytest.mark.parametrize("record", [HolderHealth.record_copy, HolderHealth.record_interrupted])
@pytest.mark.parametrize(
    ("size_bytes", "elapsed_s", "is_avoided"),
    [(10 * GB, 5, False), (GB, 3, True), (0, 1, True), (1_000, 0.1, False)],
)
def test_a_copy_is_judged_by_the_others_rate(health, record, size_bytes, elapsed_s, is_avoided):
    record(health, "a", size_bytes, 0, elapsed_s)
    assert bool(health.avoided(elapsed_s)) is is_avoided
    assert not health.avoided(elapsed_s + BRIEF_S)


def test_trials_become_rare_while_others_perform_well(health):
    trials = []
    for now_s in range(1_100):
        if health.avoided(now_s):
            health.record_copy("good", GB, now_s, now_s + 0.25)
            continue
        trials.append(now_s)
        for _ in range(16):
            health.record_interrupted("a", 0, now_s, now_s + 1)
    assert trials == [0, 6, 37, 98, 219, 460, 761, 1_062]
    assert health.confirmed(1_100) == ["a"]
    health.record_failure("a", 10_000, 10_001)
    assert not health.confirmed(10_001), "an old fault is forgotten"


def test_only_a_later_copy_at_the_usual_rate_ends_the_avoidance(health):
    health.record_failure("a", 0, 1)
    health.record_copy("a", GB, 0.9, 1.2)
    health.record_copy("a", 1_000, 2, 2.01)
    assert health.avoided(3) == {"a"}
    health.record_copy("a", GB, 3, 3.3)
    assert not health.avoided(3.3)


def test_a_readers_own_outage_is_forgotten_quickly(health):
    for now_s in range(100):
        health.record_failure(f"gpu-{now_s % 10}", now_s, now_s + 1)
    assert not health.confirmed(100)
    assert not health.avoided(100 + BRIEF_S)


def test_a_readers_own_slow_link_becomes_the_usual_rate(health):
    for now_s in range(30):
        health.record_copy(f"gpu-{now_s % 10}", GB // 10, now_s, now_s + 1)
    assert not health.avoided(30)


def test_short_deadlines_reveal_a_silent_holder_but_never_confirm_it(health):
    for _ in range(16):
        health.record_interrupted("a", 0, 0, 0.1)
    assert not health.avoided(0.1)
    for now_s in range(1, 100):
        health.record_copy("good", GB // 10, now_s, now_s + 0.03)
        health.record_interrupted("a", 0, now_s, now_s + 0.1)
        assert health.avoided(now_s) or health.avoided(now_s + 0.1) or now_s == 1
        assert not health.avoided(now_s + 1 + BRIEF_S)


def test_the_avoided_holders_are_limited(health):
    for number in range(1_000):
        health.record_failure(str(number), 0, 1)
    assert len(health.avoided(1)) == SUSPECTS_MAX


def test_recent_copies_expire():
    recent = RecentCopies()
    recent.record(0, has_failed=True)
    recent.record(200, has_failed=False)
    assert recent.counters(299) == {"recent_copies": 2, "recent_failed_copies": 1}
    assert recent.counters(301) == {"recent_copies": 1}


@pytest.mark.parametrize(
    ("copy", "error", "elapsed_s", "stalled_ms", "is_avoided"),
    [
        (CopyProgress(), asyncio.CancelledError, 1, 0, True),
        (CopyProgress(), asyncio.CancelledError, 1, 600, False),
        (CopyProgress(is_accepted=False), None, 1, 0, False),
        (CopyProgress(), UnavailableError, 0, 0, True),
        (CopyProgress(), OverloadedError, 0, 0, False),
        (None, asyncio.CancelledError, 0.2, 0, True),
        (None, asyncio.CancelledError, 0.01, 0, False),
        (None, None, 0.2, 0, False),
    ],
)
def test_only_the_holders_faults_count(copy, error, elapsed_s, stalled_ms, is_avoided):
    node = mock.MagicMock()
    peers, stalls = HostPeers(node, mock.Mock()), node.driver.clock.stalled_ms
    with (
        mock.patch("kvorum.node.control.holders.peers.time") as clock,
        mock.patch.object(peers, "_peer"),
    ):
        clock.monotonic.return_value = stalls.return_value = 0
        with contextlib.suppress(error or ()), peers.read_from(host_pb2.Host(name="a"), copy):
            clock.monotonic.return_value, stalls.return_value = elapsed_s, stalled_ms
            if error:
                raise error("injected")
    assert bool(peers.health.avoided(elapsed_s)) is is_avoided


async def test_an_avoided_holder_keeps_only_the_blocks_that_no_other_has():
    slow, good = host_pb2.Host(name="slow"), host_pb2.Host(name="good")
    locator, peers, keys = mock.AsyncMock(), mock.Mock(), [b"both", b"single"]
    peers.health.avoided.return_value = {"slow"}
    locator.each.side_effect = lambda _, some, excluded: [
        (good, [b"both"]) if "slow" in excluded else (slow, some)
    ]
    remote = RemoteBlocks(mock.Mock(), locator, peers, mock.Mock())
    copy = Copy(mock.Mock(), keys, dict.fromkeys(keys, 0))
    assert await remote._holders(copy, set()) == {b"both": good, b"single": slow}
