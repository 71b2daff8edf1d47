"""The index of what an engine has announced of its host node."""

import random

import pytest

from kvorum.client.engines.vllm.events import host_index


def chain(names, origin=None):
    """Return a prompt whose spans have two pages each, and their names as keys."""
    pages = [(-name, name) for name in names]
    return host_index.Chain(origin, pages, [str(name).encode() for name in names])


def check(index, present, now_s):
    """Run the checks that are due at one time; return their number and the removed spans."""
    count, removed = 0, []
    while checks := index.take_checks(now_s):
        count += len(checks)
        removed += index.observe(checks, [int(one.key) in present for one in checks])
    return count, {page for page in removed if page > 0}


def test_only_the_spans_after_a_shared_prefix_are_new():
    index = host_index.HostIndex()
    assert index.add(chain([1, 2, 3])) == (range(3), [])
    assert index.add(chain([1, 2, 4, 5])) == (range(2, 4), [])
    assert index.add(chain([1, 2])) == (range(2, 2), [])


def test_the_spans_after_a_gap_are_removed_and_announced_again():
    index = host_index.HostIndex()
    index.add(chain([1, 2]))
    index.add(chain([1, 2, 3]))
    assert check(index, {1, 3}, 0)[1] == {2}
    assert index.add(chain([1, 2, 3])) == (range(1, 3), [-3, 3])


def test_a_full_index_drops_the_tail_of_its_oldest_prompt():
    index = host_index.HostIndex(spans_max=5)
    index.add(chain([1, 2, 3]))
    index.add(chain([4]))
    assert index.add(chain([5, 6])) == (range(2), [-3, 3])
    assert index.add(chain(range(10, 20)))[0] == range(5)
    assert len(index) == 5


def test_a_present_prompt_costs_one_check_per_segment_and_second():
    index, names = host_index.HostIndex(), range(1, 251)
    index.add(chain(names))
    assert [check(index, names, now_s)[0] for now_s in (0, 0.5, 1)] == [16, 0, 16]


def test_an_evicted_tail_is_found_to_the_span():
    index = host_index.HostIndex()
    index.add(chain(range(1, 101)))
    assert check(index, range(1, 38), 0)[1] == set(range(38, 101))
    assert check(index, range(1, 37), 1)[1] == {37}


def test_an_emptied_node_is_found_without_waiting_between_batches():
    index, names = host_index.HostIndex(), range(1, 4 * host_index.CHECKS_MAX)
    for name in names:
        index.add(chain([name]))
    assert check(index, (), 0) == (len(names), set(names))


def test_only_the_spans_of_a_retired_origin_are_removed():
    index = host_index.HostIndex()
    index.add(chain([1], "old"))
    index.add(chain([2], "new"))
    assert index.remove_if("old".__eq__) == [-1, 1]
    assert len(index) == 1


@pytest.mark.parametrize("seed", range(3))
def test_a_router_ends_with_what_the_node_has(seed):
    """Prompts branch from earlier ones, and the node evicts tails."""
    draw, index = random.Random(seed), host_index.HostIndex()
    prompts, node, router, names = [[]], set(), set(), iter(range(1, 1 << 30))
    for now_s in range(200):
        earlier = draw.choice(prompts)
        prompt = earlier[: draw.randint(0, len(earlier))]
        prompt += [next(names) for _ in range(draw.randint(1, 40))]
        prompts.append(prompt)
        node.update(prompt)
        new, removed = index.add(chain(prompt))
        router.difference_update(removed)
        assert router.isdisjoint(prompt[new.start :])
        router.update(prompt[new.start :])
        evicted = draw.choice(draw.choice(prompts[1:]))
        for other in prompts:
            node.difference_update(other[other.index(evicted) :] if evicted in other else ())
        router -= check(index, node, now_s)[1]
    for now_s in range(200, 210):
        router -= check(index, node, now_s)[1]
    assert router == node != set()
