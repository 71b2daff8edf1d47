"""The order of prefetches, their share of the arena, and the limit of a request's wait."""

from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from kvorum.client.engines.shared.load_queue import LoadQueue
from kvorum.client.engines.vllm.waiting.prefetch import Prefetch, Prefetcher
from kvorum.client.lowlevel import access
from kvorum.client.types.results import LocatedBlock

BLOCK_BYTES = 1 << 30


def blocks_of(names, node="other"):
    return [
        LocatedBlock(at, name.encode(), 0, 1, BLOCK_BYTES, 1, (node,))
        for at, name in enumerate(names)
    ]


class Engine:
    """A `Prefetcher` whose copies end when the test says so."""

    def __init__(self, share_blocks):
        self.prefetcher = Prefetcher(LoadQueue(1.0, uses_break_even=True), lambda: None)
        operations = SimpleNamespace(
            meta=SimpleNamespace(is_remote=lambda nodes: "home" not in nodes),
            remote_hits=SimpleNamespace(prefetch_bytes=share_blocks * BLOCK_BYTES),
        )
        self._client = SimpleNamespace(
            core=SimpleNamespace(operations=operations), submit=self._submit
        )

    def add(self, names, order=(0, 0.0), node="other"):
        prefetch = Prefetch(order)
        self.prefetcher.start(prefetch, self._client, blocks_of(names, node))
        return prefetch

    def look_up_again(self, prefetch, names):
        self.prefetcher.start(prefetch, self._client, blocks_of(names, "home"))

    def _submit(self, copy):
        copy.close()
        return Future()


def held(prefetch):
    return "".join(block.key.decode() for block in prefetch.held)


def test_copies_start_in_the_order_of_the_queue():
    engine = Engine(100)
    first, second = engine.add("a"), engine.add("b")
    late, early, urgent = (engine.add(*x) for x in [("c", (0, 9)), ("d", (0, 5)), ("e", (-1, 20))])
    assert [held(x) for x in (late, early, urgent)] == ["", "", ""]
    first.running.set_result(None)
    assert [held(x) for x in (late, early, urgent)] == ["", "", "e"]
    second.running.set_result(None)
    assert [held(x) for x in (late, early, urgent)] == ["", "d", "e"]


def test_a_copy_waits_for_the_share_until_an_earlier_request_has_pages():
    engine = Engine(4)
    first = engine.add("abc")
    first.running.set_result(None)
    second, third = engine.add("de", (0, 1)), engine.add("f", (0, 2))
    assert (held(second), held(third)) == ("", "")
    engine.prefetcher.release(first)
    assert (held(second), held(third)) == ("de", "f")


def test_an_urgent_request_takes_the_share_of_the_last_requests_in_the_queue():
    engine = Engine(4)
    first, second = engine.add("ab", (5, 1)), engine.add("cd", (5, 2))
    first.running.set_result(None)
    second.copied.update({b"c", b"d"})
    second.running.set_result(None)
    urgent = engine.add("ef", (0, 3))
    assert [held(x) for x in (urgent, first, second)] == ["ef", "ab", ""]
    assert engine.prefetcher.must_wait(second, 2, 2 * BLOCK_BYTES, 0.0)
    assert len(second.missing(blocks_of("cd"))) == 2
    engine.prefetcher.release(urgent)
    assert held(second) == "cd"


def test_each_lease_on_copied_blocks_is_released_once_after_the_load(monkeypatch):
    released = []
    monkeypatch.setattr(access, "release_at_home", lambda _, keys: released.append(b"".join(keys)))
    engine = Engine(share_blocks=4)
    prefetch = engine.add("bc")
    engine.prefetcher._on_copied(prefetch, engine._client, [b"b", b"c"])
    engine.look_up_again(prefetch, "ab")
    engine.prefetcher.release(prefetch)
    assert not released  # its request has pages, but has yet to read the blocks
    for _ in range(2):
        engine.prefetcher.end_load(prefetch)
    engine.look_up_again(prefetch, "abc")
    assert released == [b"bbc", b"bc"]


def test_a_running_copy_keeps_its_share_until_it_ends():
    engine = Engine(4)
    batch = engine.add("abc", (5, 1))
    urgent = engine.add("defgh", (0, 2))
    assert (held(batch), held(urgent)) == ("abc", "")
    batch.running.set_result(None)
    assert (held(batch), held(urgent)) == ("", "defg")


def test_shared_blocks_count_once_and_until_their_last_request_has_pages():
    engine = Engine(4)
    first, second = engine.add("abc"), engine.add("abcd")
    assert held(second) == "abcd"
    engine.prefetcher.release(first)
    third = engine.add("e")
    assert not held(third)
    engine.prefetcher.release(second)
    assert held(third) == "e"


def test_a_hit_that_exceeds_the_share_has_its_start_copied():
    assert held(Engine(2).add("abcd")) == "ab"


@pytest.mark.parametrize(("share_blocks", "node"), [(0, "other"), (4, "home")])
def test_nothing_is_copied_without_a_share_or_without_remote_blocks(share_blocks, node):
    assert not Engine(share_blocks).add("ab", node=node).missing(blocks_of("ab"))


def test_a_lookup_that_ends_after_its_request_takes_no_share():
    engine, prefetch = Engine(4), Prefetch()
    engine.prefetcher.release(prefetch)
    engine.prefetcher.start(prefetch, engine._client, blocks_of("abcd"))
    assert held(engine.add("efgh")) == "efgh"


@pytest.mark.parametrize(
    ("step_tokens", "requests", "limit_s"), [(0, 1, 3), (100, 1, 8), (0, 3, 7), (100, 64, 32)]
)
def test_a_wait_is_limited_by_the_time_to_compute_the_tokens(step_tokens, requests, limit_s):
    """The tokens take 2 s. A busy engine could not compute them at once, and waits longer."""
    engine = Engine(100)
    prefetcher, prefetch = engine.prefetcher, engine.add("abcd")
    prefetcher.waits.observe_compute(1_000, 1.0)
    now_s = 0.0
    while prefetcher.must_wait(prefetch, 2_000, 4 * BLOCK_BYTES, now_s, requests):
        now_s += 0.1
        prefetcher.step(now_s, step_tokens)
    assert limit_s <= now_s < limit_s + 1
    assert prefetch.is_given_up
    assert (prefetch.running, prefetcher.is_awaited, held(prefetch)) == (None, False, "")
