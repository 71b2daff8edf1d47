"""Engines with a queue and default options get every hit that the cluster holds."""

import threading

import pytest
import vllm

from kvorum.client.engines.shared.break_even import BreakEven
from kvorum.client.engines.vllm.planning import lookups
from kvorum.client.engines.vllm.request_state import Phase
from tests.engines.vllm.engine import intercept, metric, start, unloaded
from tests.engines.vllm.models import save_family, tokens

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="class", params=["llama", "gemma3_text"])
def engine(request, cluster, tmp_path_factory):
    model = save_family(tmp_path_factory.mktemp("model"), request.param, seed=50)
    with start(model, cluster, asynchronous=True, max_num_seqs=2) as running:
        yield running


def stored_prompts(engine, name, count):
    prompts = [tokens(700, f"{name} {at}") for at in range(count)]
    outputs = [engine.generate(prompt) for prompt in prompts]
    engine.forget()
    return prompts, outputs


class TestQueue:
    def test_a_hit_behind_slow_loads_is_loaded_if_they_end_before_it_has_room(
        self, engine, monkeypatch
    ):
        (prompt,), _ = stored_prompts(engine, "behind", 1)
        pages, refused = engine.core.scheduler.kv_cache_manager, []
        before = metric("kvorum_client_cached_tokens_total")
        with monkeypatch.context() as patch:
            patch.setattr(engine.scheduler.load_policy.queue, "is_too_slow_for", lambda _: True)
            patch.setattr(pages, "allocate_slots", lambda *_, **__: refused.append(1))
            engine.submit(prompt)
            engine.step_until(lambda: refused)
        engine.settle()
        assert metric("kvorum_client_cached_tokens_total") - before == 640

    def test_a_burst_hits_although_a_fetch_is_slower_than_a_prefill(self, engine, monkeypatch):
        prompts, cold = stored_prompts(engine, "burst", 12)
        speeds = BreakEven()
        speeds.observe_prefill(640, 1.0)
        for _ in range(5):
            speeds.observe_fetch(640, 1.5)
        with monkeypatch.context() as patch:
            patch.setattr(
                engine.scheduler.load_policy.break_even, "should_fetch", speeds.should_fetch
            )
            with unloaded() as reasons:
                warm = engine.generate_all(prompts)
            assert ([output.cached_tokens for output in warm], reasons) == ([640] * 12, {})
            with unloaded() as reasons:
                assert engine.generate(prompts[0]).cached_tokens == 0
            assert reasons == {"break_even": 640}
        for output, expected in zip(warm, cold, strict=True):
            output.assert_equals(expected)

    def test_a_fetch_is_timed_before_its_request_has_its_turn(self, engine, monkeypatch):
        (prompt,), _ = stored_prompts(engine, "timed", 1)
        running = []
        intercept(
            monkeypatch,
            "observe_fetch",
            lambda *_: running.append(len(engine.core.scheduler.running)),
            BreakEven,
        )
        assert engine.generate(prompt).cached_tokens == 640
        assert running == [0]

    def test_a_pause_keeps_requests_that_have_loaded_their_hits(self, engine):
        prompts, cold = stored_prompts(engine, "pause", 6)
        core, states, outputs = engine.core, engine.scheduler.states.values(), {}

        def step_until(condition):
            while not condition():
                for output in engine.llm.llm_engine.step():
                    outputs[tuple(output.prompt_token_ids)] = output

        for prompt in prompts:
            engine.submit(prompt)
        step_until(lambda: core.scheduler.running)
        step_until(lambda: any(one.phase is Phase.LOADING for one in states))
        core.pause_scheduler("keep", clear_cache=False)
        step_until(lambda: not (core.scheduler.has_requests() or core.batch_queue))
        core.pause_scheduler("keep")
        core.resume_scheduler()
        step_until(lambda: not engine.llm.llm_engine.has_unfinished_requests())
        engine.settle()
        for prompt, expected in zip(prompts, cold, strict=True):
            output = outputs[tuple(prompt)]
            assert output.outputs[0].token_ids == expected.token_ids
            assert output.num_cached_tokens == 640

    def test_a_late_lookup_is_counted(self, engine, monkeypatch):
        (prompt,), _ = stored_prompts(engine, "late", 1)
        gate = threading.Event()
        monkeypatch.setattr(lookups, "_LOOKUP_WAIT_S_MAX", 0.0)
        intercept(monkeypatch, "find", lambda *_: gate.wait(60), type(engine.scheduler.finder))
        with unloaded() as reasons:
            engine.submit(prompt)
            engine.step_until(lambda: engine.core.scheduler.running)
            gate.set()
            (state,) = engine.scheduler.states.values()
            state.pending.result()
            engine.settle()
        assert reasons == {"lookup_late": 640}


@pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
def test_a_later_release_keeps_the_cache_only_with_equal_weights(
    cluster, tmp_path, monkeypatch, kind
):
    model, other = (save_family(tmp_path / str(seed), kind, seed=seed) for seed in (52, 53))
    prompt, earlier = tokens(300, "upgrade"), {"compatible_release": vllm.__version__}

    def cached(weights, options=None):
        with start(weights, cluster, options) as engine:
            return engine.generate(prompt).cached_tokens

    assert cached(model) == 0
    monkeypatch.setattr(vllm, "__version__", "0.35.9")
    assert [cached(model, earlier), cached(other, earlier), cached(model)] == [256, 0, 0]


@pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
def test_requests_do_not_wait_behind_stalled_loads(cluster, tmp_path, monkeypatch, kind):
    gate, stalled, outputs = threading.Event(), [], {}

    def stall(*_, **__):
        stalled.append(None)
        gate.wait(600)

    with start(save_family(tmp_path, kind, seed=54), cluster) as engine:
        prompts, cold = stored_prompts(engine, "stalled", 12)
        engine.scheduler.load_policy.queue._base_s = 1.0  # the default
        intercept(monkeypatch, "load", stall)
        stored_bytes = metric("kvorum_client_stored_bytes_total")
        with unloaded() as reasons:
            for prompt in prompts:
                engine.submit(prompt)
            while len(outputs) + len(stalled) < len(prompts):
                finished = (one for one in engine.llm.llm_engine.step() if one.finished)
                outputs |= {tuple(one.prompt_token_ids): one.outputs[0] for one in finished}
            assert metric("kvorum_client_stored_bytes_total") == stored_bytes
            assert 0 < len(stalled) <= 4  # a load of rows has more reads after these
            gate.set()
            engine.settle()
    assert sum(reasons.values()) >= 640 * len(outputs)
    for prompt, output in outputs.items():
        assert output.token_ids == cold[prompts.index(list(prompt))].token_ids
