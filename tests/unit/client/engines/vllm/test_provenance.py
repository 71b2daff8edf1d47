"""What the vLLM connector may save, with fake workers and without vLLM or torch."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import pytest

from kvorum.client.engines.vllm.provenance import adapter_files
from kvorum.client.engines.vllm.provenance.adapter_files import Adapter
from kvorum.client.engines.vllm.provenance.adapters import AdapterMonitor
from kvorum.client.engines.vllm.provenance.foreign_pages import ForeignPages
from kvorum.client.engines.vllm.provenance.steps import WithdrawnPages
from kvorum.client.engines.vllm.provenance.tracker import Provenance
from kvorum.client.engines.vllm.request_state import RequestState
from tests.integration.vllm import fakes
from tests.integration.vllm.fakes import PAGE_TOKENS, FakeRequest, FakeStep, fake_config

LORA = fakes.lora()


class FakeEngine:
    """`ranks` has each worker's adapter identities by id, and `on_disk` that of `LORA`'s files."""

    def __init__(self, *ranks):
        self.ranks, self.on_disk, self.calls, self.tables = ranks, "v1", 0, {}
        self.adapters = AdapterMonitor(fake_config(has_adapters=True), self.call_workers)
        self.foreign = ForeignPages(self)
        self.provenance = Provenance(self.adapters, self.foreign)
        self.is_known = self.provenance.is_known

    def call_workers(self, **_):
        self.calls += 1
        return [rank and {at: Adapter(rank[at]) for at in rank} for rank in self.ranks]

    def get_block_ids(self, request_id):
        return (self.tables[request_id],)

    def admit(self, lora=None, *, hit=(), new=(), loads=False):
        request, files = FakeRequest(range(PAGE_TOKENS), lora_request=lora), Adapter(self.on_disk)
        with (
            mock.patch.object(adapter_files, "identify", return_value=files),
            ThreadPoolExecutor(1) as threads,
        ):
            adapter = self.provenance.expect(request, 0, threads)
        state = RequestState(request, 0, 0, 0, adapter, 0.0)
        self.provenance.assign(state)
        self.tables[request.request_id] = [*hit, *new]
        self.foreign.allocate(
            lambda *_, **__: SimpleNamespace(get_block_ids=lambda: (new,)),
            request,
            new_computed_blocks=SimpleNamespace(get_block_ids=lambda: (hit,)),
            num_external_computed_tokens=int(loads),
        )
        return state

    def plan(self, *states):
        step = FakeStep({state.request.request_id: 1 for state in states})
        self.provenance.steps.plan(step)
        self.provenance.observe_step(states)
        return step


@pytest.mark.parametrize("other", [{1: "v1"}, {1: "v2"}, {}, None])
def test_an_adapter_is_known_only_if_all_ranks_hold_the_same(other):
    engine = FakeEngine({1: "v1"}, other)
    state = engine.admit(LORA)
    engine.plan(state)
    engine.adapters.confirm()
    assert engine.is_known(state) == (other == {1: "v1"})
    assert engine.calls == 1


@pytest.mark.parametrize("loaded", ["v1", "v2"])
def test_an_adapter_that_a_step_loads_is_compared_afterwards(loaded):
    engine = FakeEngine({}, {})
    state = engine.admit(LORA)
    engine.plan(state)
    engine.ranks = {1: "v1"}, {1: loaded}
    engine.adapters.confirm()
    assert engine.is_known(state) == (loaded == "v1")


def test_a_swap_stops_running_requests_and_separates_later_ones():
    engine = FakeEngine({1: "v1"})
    running, waiting, plain = engine.admit(LORA), engine.admit(LORA), engine.admit()
    engine.ranks = ({1: "v2"},)
    engine.adapters.refresh()
    assert engine.provenance.is_outdated(waiting)
    later = engine.admit(LORA)
    engine.plan(running, plain, later)
    assert list(map(engine.is_known, (running, plain, later))) == [False, True, True]
    assert later.request.block_hashes != running.request.block_hashes


def test_foreign_pages_affect_their_hits_until_they_are_reused():
    engine = FakeEngine()
    engine.foreign.has_other_connectors = True
    assert not engine.is_known(engine.admit(hit=[1], new=[2], loads=True))
    assert not engine.is_known(engine.admit(hit=[1, 2], new=[3]))
    assert engine.is_known(engine.admit(hit=[1], new=[2]))
    assert engine.is_known(engine.admit(hit=[1, 2]))
    assert not engine.is_known(engine.admit(hit=[3]))


@pytest.mark.parametrize(("hit", "is_known"), [([1], True), ([1, 2], False)])
def test_a_load_from_kvorum_is_as_good_as_its_prefix(hit, is_known):
    engine = FakeEngine()
    engine.foreign.mark([2])
    state = engine.admit(hit=hit, new=[3], loads=True)
    engine.foreign.claim_load(state.request.request_id)
    assert engine.is_known(state) == engine.is_known(engine.admit(hit=[3])) == is_known


def test_non_finite_kv_stops_only_its_request():
    engine = FakeEngine()
    state, other = engine.admit(), engine.admit()
    state.is_finite = False
    assert (engine.is_known(state), engine.is_known(other)) == (False, True)


def test_steps_in_flight_end_one_at_a_time():
    engine = FakeEngine()
    state = engine.admit()
    for ended, step in enumerate([engine.plan(state) for _ in range(3)]):
        assert engine.provenance.steps.ended == ended
        assert not engine.provenance.accept_step(step)
    assert engine.is_known(state)


def test_a_step_without_an_output_separates_all_earlier_kv():
    engine = FakeEngine()
    failed, retry = engine.admit(), engine.admit()
    engine.plan(failed)
    assert engine.provenance.accept_step(engine.plan(retry))
    later = engine.admit()
    assert list(map(engine.is_known, (failed, retry, later))) == [False, False, True]
    assert later.request.block_hashes != retry.request.block_hashes


def test_a_failed_step_without_tokens_keeps_the_kv():
    engine = FakeEngine()
    state = engine.admit()
    engine.plan()
    assert engine.provenance.accept_step(engine.plan(state))
    assert engine.is_known(state)


def test_a_preemption_first_evicts_the_unwritten_pages_of_each_group():
    evicted, tables = set(), ([1, 2, 3, 4, 5], [6, 7, 8])
    cache = SimpleNamespace(get_block_ids=lambda _: tables, evict_blocks=evicted.update)
    withdrawn = WithdrawnPages(cache, [16, 32])
    request = FakeRequest(range(80), num_computed_tokens=48)
    assert withdrawn.preempt(lambda _: set(evicted), request) == {4, 5, 7, 8}
