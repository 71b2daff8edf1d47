"""The checks and the limits of the index. test_host_pages.py tests what routers make of it."""

from kvorum.client.engines.vllm.events import host_index
from kvorum.client.engines.vllm.events.page_tree import Owner, Page, Span, pack

OWNER = Owner(None, "")
CONTENT = pack([Page([1], None, None)] * 2)


def new_index(**limits):
    return host_index.HostIndex(64, 128, **limits)


def add(index, names):
    """Add a prompt whose spans have two pages each, and their names as keys."""
    spans = [Span(str(name).encode(), (-name, name), CONTENT) for name in names]
    index.add(host_index.Chain(OWNER, spans, None), 0)


def publish(index, now_s=0):
    """Return the spans that one step stores, and those that it only removes."""
    update = index.take_update(now_s)
    stored = [run.hashes[-1] for run in update.stored]
    return stored, {page for page in update.removed if page > 0} - set(stored)


def check(index, present, now_s):
    """Run the checks that are due at one time, and return their number."""
    count = 0
    while checks := index.take_checks(now_s):
        count += len(checks)
        index.observe([(block, int(block.key) in present) for block in checks], now_s)
    return count


def test_only_the_spans_after_a_shared_prefix_are_new():
    index = new_index()
    add(index, [1, 2, 3])
    assert publish(index) == ([1, 2, 3], set())
    add(index, [1, 2, 4, 5])
    assert publish(index) == ([4, 5], set())


def test_a_full_index_drops_the_tail_of_its_oldest_prompt():
    index = new_index(runs_max=5)
    add(index, [1, 2, 3])
    add(index, [4])
    publish(index)
    add(index, [5, 6])
    assert publish(index) == ([5, 6], {3})
    add(index, range(10, 20))
    assert publish(index) == ([10, 11, 12, 13, 14], {1, 2, 4, 5, 6})
    assert len(index) == 5


def test_the_checks_of_a_second_are_limited():
    index, names = new_index(), range(1, 5_000)
    add(index, names)
    first, early, second = (check(index, names, now_s) for now_s in (0, 0.5, 1))
    assert early == 0
    assert min(first, second) >= host_index.CHECKS_MAX
    assert max(first, second) <= 2 * host_index.CHECKS_MAX


def test_an_evicted_tail_is_found_to_the_span_before_the_sweep_reaches_it():
    index = new_index()
    add(index, range(1, 1_001))
    check(index, range(1, 938), 0)
    assert index.count_present(OWNER, range(1, 1_001)) == 937
    check(index, range(1, 937), 1)
    assert index.count_present(OWNER, range(1, 1_001)) == 936


def test_an_emptied_node_is_found_without_waiting_between_batches():
    index, names = new_index(), range(1, 4 * host_index.CHECKS_MAX)
    for name in names:
        add(index, [name])
    check(index, (), 0)
    assert not any(index.count_present(OWNER, [name]) for name in names)


def test_blocks_that_stay_missing_are_forgotten():
    index = new_index()
    add(index, range(1, 11))
    check(index, [1, 2, 4], 0)
    check(index, [1, 2, 4], host_index.MISSING_S_MAX + 1)
    assert len(index) == 4


def test_a_round_has_a_limited_rate_and_starts_with_the_latest_prompt():
    index, blocks_per_s = new_index(), host_index.REPEAT_TOKENS_PER_S // 128
    for first in range(1, 4_000, 100):
        add(index, range(first, first + 100))
    for now_s in range(17):
        assert len(publish(index, now_s)[0]) <= host_index.STEP_TOKENS_MAX // 128
    add(index, range(501, 601))
    index.start_round()
    stored = [name for step in range(400) for name in publish(index, 20 + step / 100)[0]]
    assert stored[:100] == list(range(501, 601))
    assert 4 * blocks_per_s <= len(stored) <= 6 * blocks_per_s
    add(index, range(1, 101))
    assert publish(index, 30)[0][:100] == list(range(1, 101))
