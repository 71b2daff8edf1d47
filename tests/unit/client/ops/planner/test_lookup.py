"""`LookupPlan` for long prompts: its rounds, its leases, and what it leaves for later."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

from kvorum.client.ops.planner.lookup import LookupPlan
from kvorum.client.ops.planner.requests import FOLLOW_UPS_MAX
from kvorum.client.transport.lookup_messages import LookupQuery, LookupResponse
from kvorum.client.types.results import NodeLease
from kvorum.core.lookups.block_states import STATE, count_present, pack_missing
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.core.lookups.miss_reason import MissReason
from tests.unit.client.ops.test_lookup import meta, planner_without

META = meta("a", 2)
SEGMENT = META.segment_blocks
CHAIN = META.chain(np.arange(12 * 2048, dtype=np.uint32))
KEYS = CHAIN.keys
PRESENT = STATE.pack(0, 0, *META.block_shape[:2], 1)
ABSENT = pack_missing(0, bytes([MissReason.NEVER_STORED]))


class Lookup:
    """Runs a plan as the caller's thread does, against nodes for which `holds(node, index)`."""

    def __init__(self, holds=lambda _node, _index: True, *, lease_s=10.0, old=False, seen=META):
        self.planner = planner_without(())
        self.plan = plan = LookupPlan(self.planner, LookupQuery.of(seen, CHAIN, lease_s), CHAIN)
        self.rounds = []
        self._holds, self._is_old = holds, old
        while nodes := plan.next_round():
            for node, response in self._exchange([plan.request(node) for node in nodes]).items():
                plan.add(node, 0.0, response)
        if requests := plan.lease_requests(0.0):
            plan.add_leases(0.0, self._exchange(requests))
        self.hit = plan.hit(CHAIN)

    def _exchange(self, requests):
        self.rounds.append(requests)
        return {member.name: self._respond(member.name, query) for member, query in requests}

    def _respond(self, node, query):
        held = [self._holds(node, KEYS.index(key)) for key in query.keys]
        states = b"".join(PRESENT if is_held else ABSENT for is_held in held)
        is_peek = query.mode is LookupMode.PEEK
        present = count_present(states) if is_peek else sum(held)
        is_leased = query.lease_ms and present and not (is_peek and self._is_old)
        lease = NodeLease(node, 1, query.lease_ms, 1) if is_leased else None
        return LookupResponse(states if is_peek else b"", present, lease, "tcp")

    def later(self, mode):
        """Return how many follow-up requests of a mode name each block."""
        queries = [query for _, query in self.plan.follow_up() if query.mode is mode]
        assert all(query.quiet and not query.lease_ms for query in queries)
        return times_by_block(queries)


def times_by_block(queries):
    times = Counter(key for query in queries for key in query.keys)
    return [times[key] for key in KEYS]


def test_a_full_hit_takes_one_round_and_refreshes_all_replicas_later():
    lookup = Lookup()
    (requests,) = lookup.rounds
    assert times_by_block(query for _, query in requests) == [1] * 11 * SEGMENT + [2] * SEGMENT
    assert len(lookup.hit.blocks) == len(KEYS)
    assert lookup.hit.lease_until == 10.0
    assert lookup.later(LookupMode.RETAIN) == [2] * len(KEYS)
    assert not any(lookup.later(LookupMode.RELEASE))


def test_a_hit_in_the_own_zone_does_not_wait_for_another():
    (requests,) = Lookup(seen=meta("a", 3)).rounds
    assert {member.zone for member, _ in requests} == {"a"}


@pytest.mark.parametrize(("missing", "rounds"), [(3, 1), (SEGMENT + 3, 2)])
def test_a_new_turn_takes_a_second_round_only_before_the_last_segment(missing, rounds):
    count = len(KEYS) - missing
    lookup = Lookup(lambda _, index: index < count)
    assert len(lookup.rounds) == rounds
    assert (len(lookup.hit.blocks), lookup.hit.reason) == (count, MissReason.NEVER_STORED)
    assert lookup.hit.leases
    assert lookup.later(LookupMode.RETAIN) == [2] * count + [0] * missing
    assert not any(lookup.later(LookupMode.RELEASE))


@pytest.mark.parametrize("lease_s", [10.0, 0.5])
def test_long_leases_beyond_a_gap_are_released(lease_s):
    lookup = Lookup(lambda _, index: index != 1, lease_s=lease_s)
    first = META.replicas_of(CHAIN.slot(0))[0]
    leased = times_by_block(query for member, query in lookup.rounds[0] if member != first)
    assert len(lookup.hit.blocks) == 1
    assert any(leased)
    assert lookup.later(LookupMode.RELEASE) == (leased if lease_s > 1 else [0] * len(KEYS))
    assert lookup.later(LookupMode.RETAIN) == [2] + [0] * (len(KEYS) - 1)


@pytest.mark.parametrize("cause", ["old nodes", "a block on the other replica"])
def test_a_prefix_without_a_lease_gets_one_in_a_further_round(cause):
    first = META.replicas_of(CHAIN.slot(0))[0].name
    if cause == "old nodes":
        lookup = Lookup(old=True)
    else:
        lookup = Lookup(lambda node, index: (node, index) != (first, 1))
    assert len(lookup.hit.blocks) == len(KEYS)
    assert {query.mode for _, query in lookup.rounds[-1]} == {LookupMode.RETAIN}
    leased = {lease.node for lease in lookup.hit.leases}
    assert all(leased.intersection(block.nodes) for block in lookup.hit.blocks)
    queries = [query for _, query in lookup.rounds[-1] + lookup.plan.follow_up()]
    assert times_by_block(queries) == [2] * len(KEYS), "each replica is refreshed once"


def test_a_store_first_sends_the_pending_refreshes():
    lookup = Lookup()
    lookup.planner.follow_ups.append(lookup.plan)
    modes = [query.mode for _, query in lookup.planner.announcements(META, CHAIN)]
    half = len(modes) // 2
    assert modes == [LookupMode.RETAIN] * half + [LookupMode.ANNOUNCE] * half
    assert lookup.planner.take_follow_ups() == []


@pytest.mark.parametrize(("first_block", "segment"), [(0, 0), (SEGMENT, 0), (9 * SEGMENT + 1, 8)])
def test_a_store_announces_to_a_home_from_the_previous_segment(first_block, segment):
    at_home = replace(META, home=META.replicas_of(0)[0])
    [(_, query)] = planner_without(()).announcements(at_home, CHAIN, first_block)
    assert tuple(query.keys) == KEYS[segment * SEGMENT :]


def test_a_store_announces_the_whole_prompt_to_members():
    requests = planner_without(()).announcements(META, CHAIN, 9 * SEGMENT)
    assert {key for _, query in requests for key in query.keys} == set(KEYS)


def test_pending_refreshes_are_bounded():
    lookup = Lookup()
    lookup.planner.follow_ups.extend([lookup.plan] * 2 * FOLLOW_UPS_MAX)
    assert len(lookup.planner.follow_ups) == FOLLOW_UPS_MAX
