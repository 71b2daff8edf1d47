"""A router that follows an engine's KV events credits what its host node has, and nothing else."""

import threading
from unittest import mock

import pytest

from kvorum.client import KeyExtras
from kvorum.client.engines.vllm.events import host_index
from kvorum.client.engines.vllm.planning.auditor import Auditor
from tests.integration.support.prompts import delete_tail
from tests.integration.vllm.fake_engine import tokens
from tests.integration.vllm.fake_events import BlockStored
from tests.integration.vllm.fakes import lora
from tests.integration.vllm.fleets import engines, wait_until_published

PROMPT = tokens(700)
STORED = 640
"""Only whole packs are announced."""
pytestmark = pytest.mark.usefixtures("short_packs")


@pytest.fixture
def start(shared_cluster, monkeypatch):
    monkeypatch.setattr(host_index, "_CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(host_index, "ROUND_S_MIN", 3_600)
    with engines("windows", shared_cluster.endpoints, has_events=True) as start:
        yield start


@pytest.fixture
def engine(start):
    return start()


@pytest.fixture
def survey(engine, monkeypatch):
    """Keep the surveys of prompts from returning their result until `may_end` is set."""
    ask = engine.host_pages._ask

    class Survey:
        has_result = threading.Event()
        may_end = threading.Event()

    def ask_and_wait(client, prompts, checks):
        result = ask(client, prompts, checks)
        if result.chains:
            Survey.has_result.set()
            Survey.may_end.wait()
        return result

    monkeypatch.setattr(engine.host_pages, "_ask", ask_and_wait)
    yield Survey
    Survey.may_end.set()


def wait_for_credit(engine, prompt, expected, adapter=None):
    engine.step_until(lambda: engine.router.credit(prompt, adapter) == expected)


def announce(engine, prompt, **fields):
    """Surveys run in order, so those of earlier requests have then been published too."""
    engine.serve(prompt, **fields)
    adapter = fields.get("lora_request")
    wait_for_credit(engine, prompt, len(prompt) // 128 * 128, adapter and adapter.lora_name)


def announced_tokens(engine):
    return [event.token_ids for event in engine.router.events if isinstance(event, BlockStored)]


def test_each_turn_announces_its_new_packs_once(engine):
    for length in (300, 300, 700):
        announce(engine, PROMPT[:length])
    assert announced_tokens(engine) == [PROMPT[:256], PROMPT[256:STORED]]


def test_a_hit_from_another_host_is_announced(start, shared_cluster):
    start().serve(PROMPT)
    wait_until_published(shared_cluster.endpoints, "host-0", "host-1")
    reader = start(host="host-1")
    assert reader.serve(PROMPT) == 688
    wait_for_credit(reader, PROMPT, STORED)


def test_what_the_host_has_lost_is_withdrawn(engine):
    announce(engine, PROMPT)
    keys = engine.side.finder.spans().keys(PROMPT, KeyExtras())
    delete_tail(engine.side.client, keys, 3)
    wait_for_credit(engine, PROMPT, 384)


def test_a_prompt_that_was_not_saved_is_not_announced(engine):
    engine.side.save_policy.is_enabled = False
    engine.serve(PROMPT)
    engine.side.save_policy.is_enabled = True
    announce(engine, other := tokens(256, "other"))
    assert announced_tokens(engine) == [other]


def test_packs_that_share_pages_announce_them_once_and_keep_them(engine):
    branch = PROMPT[:450] + tokens(100, "thinking")
    announce(engine, branch)
    announce(engine, PROMPT)
    assert announced_tokens(engine) == [branch[:512], PROMPT[448:STORED]]
    keys = engine.side.finder.spans().keys(branch, KeyExtras())
    delete_tail(engine.side.client, keys, 3)
    wait_for_credit(engine, branch, 448)
    assert engine.router.credit(PROMPT) == STORED


def test_the_credit_outlasts_a_reset_and_a_new_origin(engine):
    announce(engine, PROMPT)
    engine.event_cache.reset_prefix_cache()
    engine.side.provenance.origins.invalidate_all()
    engine.step()
    wait_for_credit(engine, PROMPT, STORED)


def test_a_pause_withdraws_the_credit_until_it_ends(engine):
    announce(engine, PROMPT)
    with mock.patch.object(Auditor, "must_stop", True):
        wait_for_credit(engine, PROMPT, 0)
    wait_for_credit(engine, PROMPT, STORED)


@pytest.mark.parametrize("is_paused", [False, True])
def test_new_weights_withdraw_the_credit_for_good(engine, is_paused):
    announce(engine, PROMPT)
    with mock.patch.object(Auditor, "must_stop", is_paused):
        engine.step()
        engine.side.suspend("the weights have changed")
        engine.side.resume("variant")
    announce(engine, tokens(256, "other"))
    assert engine.router.credit(PROMPT) == 0


def test_a_swapped_adapter_loses_its_credit_and_the_base_model_does_not(engine):
    announce(engine, PROMPT)
    announce(engine, PROMPT, lora_request=lora("a"))
    engine.swap_adapter("second")
    announce(engine, tokens(256, "other"), lora_request=lora("a"))
    assert (engine.router.credit(PROMPT, "a"), engine.router.credit(PROMPT)) == (0, STORED)


@pytest.mark.parametrize("cause", ["swap", "new weights"])
def test_kv_that_is_retired_during_its_survey_is_never_announced(engine, survey, cause):
    engine.serve(PROMPT, lora_request=lora())
    engine.step_until(survey.has_result.is_set)
    if cause == "swap":
        engine.swap_adapter("second")
        engine.serve([1, 2], lora_request=lora())
    else:
        engine.side.suspend("the weights have changed")
        engine.side.resume("variant")
    survey.may_end.set()
    announce(engine, other := tokens(256, "other"))
    assert announced_tokens(engine) == [other]


def test_requests_run_while_a_survey_hangs(engine, survey):
    engine.serve(PROMPT)
    engine.step_until(survey.has_result.is_set)
    assert engine.serve(PROMPT) == 688
    assert not engine.router.events
    survey.may_end.set()
    wait_for_credit(engine, PROMPT, STORED)


def test_an_engine_without_a_host_node_announces_nothing(start):
    engine = start(locality="spread")
    engine.serve(PROMPT)
    engine.step()
    assert engine.stored(PROMPT).tokens == 688
    assert not engine.host_pages._has_host
    assert not engine.router.events
