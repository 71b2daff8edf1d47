"""The KV of failed, withdrawn and non-finite steps does not reach the cluster, in either format."""

import itertools
import secrets

import pytest
import torch

from kvorum.client import KeyExtras
from kvorum.client.engines.shared.model_code import ModelCode
from tests.engines.vllm import faults
from tests.engines.vllm.engine import metric, sampling, start
from tests.engines.vllm.models import save_model, tokens
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

UNVERIFIED = "kvorum_client_unverified_tokens_total"


@pytest.fixture(
    scope="module",
    params=list(itertools.product(("blocks", "rows"), ("sync", "async"))),
    ids="-".join,
)
def engine(request, cluster, tmp_path_factory):
    stored_format, scheduling = request.param
    model = save_model(tmp_path_factory.mktemp("model"))
    steps = {"max_num_batched_tokens": 256, "max_num_seqs": 2, "scheduling_policy": "priority"}
    with start(
        model, cluster, {"format": stored_format}, asynchronous=scheduling == "async", **steps
    ) as started:
        yield started


@pytest.fixture
def prompt(engine):
    faults.finish_steps(engine)
    engine.forget()
    return tokens(1100, secrets.token_hex())


def stored_tokens(engine, prompt):
    return engine.scheduler.finder.find(prompt, KeyExtras()).tokens


def compute_first_chunk(engine, prompt):
    request = engine.core.scheduler.requests[engine.submit(prompt)]
    while not request.num_computed_tokens:
        faults.step(engine)
    faults.finish_steps(engine)
    return request


def assert_right_hit(engine, prompt):
    hit = engine.generate(prompt)
    assert hit.cached_tokens == 1024
    hit.assert_equals(engine.recompute(prompt))


def test_the_last_step_of_an_in_process_engine_is_saved(engine, prompt):
    engine.llm.generate({"prompt_token_ids": prompt[:1024]}, sampling(1), use_tqdm=False)
    eventually(lambda: stored_tokens(engine, prompt) == 1024, "the save")
    engine.settle()


def test_a_failed_step_is_saved_by_neither_its_request_nor_a_retry(engine, prompt):
    compute_first_chunk(engine, prompt)
    faults.fail_step(engine, keeps_reports=False)
    engine.generate_all([prompt])  # it may hit the pages of the failed step
    engine.generate_all([prompt])
    assert_right_hit(engine, prompt)


def test_an_engine_becomes_idle_after_a_failed_step(engine, prompt):
    compute_first_chunk(engine, prompt)
    faults.fail_step(engine)
    engine.settle()
    assert stored_tokens(engine, prompt) <= 256


def test_a_withdrawn_chunk_is_computed_before_it_is_saved(engine, prompt):
    assert faults.withdraw_chunk(engine, prompt)
    engine.settle()
    assert_right_hit(engine, prompt)


def test_a_non_finite_step_is_refused_and_counted(engine, prompt, caplog):
    before, engine.scheduler.token_report._warn_at_s = metric(UNVERIFIED), 0.0
    compute_first_chunk(engine, prompt)
    with faults.wrong_layers(float("nan")):
        faults.step(engine)
    engine.settle()
    engine.generate_all([prompt])  # it hits those pages
    assert stored_tokens(engine, prompt) == 256
    assert metric(UNVERIFIED) - before >= 1024 - 256
    assert "has a NaN or an infinity" in caplog.text
    faults.erase_pages(engine)
    engine.generate(prompt)
    assert_right_hit(engine, prompt)


def test_finite_kv_after_one_infinity_is_not_stored(engine, prompt, monkeypatch):
    """No KV depends on the last layer's, so only the order of the checks protects later blocks."""
    *_, layer = engine.core.vllm_config.compilation_config.static_forward_context.values()

    def overflow(_, arguments):
        hook.remove()
        arguments[2][5, 0] = torch.inf

    monkeypatch.setattr(ModelCode, "change", lambda *_: "")  # the hook stands for a faulty kernel
    hook = layer.register_forward_pre_hook(overflow)
    engine.generate_all([prompt])
    assert stored_tokens(engine, prompt) == 0
    faults.erase_pages(engine)
    engine.generate(prompt[:300])
    assert stored_tokens(engine, prompt) == 256
