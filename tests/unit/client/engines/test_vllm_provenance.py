"""What the vLLM connector may save, with fake workers and without vLLM or torch."""

import importlib
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest import mock

import pytest

from kvorum.client import engines

PACKAGE = "kvorum.client.engines.vllm"
LORA = SimpleNamespace(lora_name="a", lora_path="/a", lora_int_id=1, load_inplace=False)


def module(name):
    return importlib.import_module(f"{PACKAGE}.{name}")


def take_modules():
    return {name: sys.modules.pop(name) for name in list(sys.modules) if name.startswith(PACKAGE)}


@pytest.fixture(scope="module", autouse=True)
def package_without_vllm():
    """Replace the package's `__init__`, and the three modules that import vLLM."""
    earlier, package = take_modules(), ModuleType(PACKAGE)
    package.__path__ = [str(Path(engines.__file__).with_name("vllm"))]
    package.releases = SimpleNamespace(applies_adapters_to_all=lambda _: False)
    package.weights = None
    sys.modules[PACKAGE] = package
    sys.modules[f"{PACKAGE}.provenance.held_adapters"] = SimpleNamespace(held_adapters=None)
    yield
    take_modules()
    sys.modules.update(earlier)


class FakeRequest:
    def __init__(self, request_id, lora):
        self.request_id, self.lora_request, self.cache_salt = request_id, lora, None
        self._block_hasher = lambda request: [request.cache_salt]
        self.block_hashes = [None]

    def update_block_hashes(self):
        self.block_hashes += self._block_hasher(self)


class FakeEngine:
    """`ranks` has each worker's adapter identities by id, and `on_disk` that of `LORA`'s files."""

    def __init__(self, *ranks):
        self.ranks, self.on_disk, self.calls, self.tables = ranks, "v1", 0, {}
        self.adapter = module("provenance.adapter_files").Adapter
        config = SimpleNamespace(lora_config=object())
        self.adapters = module("provenance.adapters").AdapterMonitor(config, self.call_workers)
        self.foreign = module("provenance.foreign_pages").ForeignPages(self)
        self.provenance = module("provenance.tracker").Provenance(self.adapters, self.foreign)
        self.is_known = self.provenance.is_known

    def call_workers(self, **_):
        self.calls += 1
        return [rank and {at: self.adapter(rank[at]) for at in rank} for rank in self.ranks]

    def get_block_ids(self, request_id):
        return (self.tables[request_id],)

    def admit(self, lora=None, *, hit=(), new=(), loads=False):
        request, files = FakeRequest(str(len(self.tables)), lora), self.adapter(self.on_disk)
        with (
            mock.patch.object(module("provenance.adapter_files"), "identify", return_value=files),
            ThreadPoolExecutor(1) as threads,
        ):
            adapter = self.provenance.expect(request, 0, threads)
        state = module("request_state").RequestState(request, 0, 0, 0, adapter, 0.0)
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
        step = SimpleNamespace(total_num_scheduled_tokens=len(states))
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
    withdrawn = module("provenance.steps").WithdrawnPages(cache, [16, 32])
    request = SimpleNamespace(request_id="0", num_computed_tokens=48)
    assert withdrawn.preempt(lambda _: set(evicted), request) == {4, 5, 7, 8}
