"""A request's parameters reach the connector through routers, and in the salt."""

import json
import secrets
from types import SimpleNamespace

import pytest

from kvorum.client import prompts
from kvorum.client.prompts import salts
from kvorum.client.prompts.chat.params import TEXT_CHARS_MAX
from tests.integration.vllm import fleets
from tests.integration.vllm.fake_engine import tokens

HIT = 256
PROMPT = tokens(HIT + 1, "parameters")
DYNAMO = "dynamo-cache-salt:"
PREFILL = {"do_remote_decode": True}
"""What a router puts in place of the caller's `kv_transfer_params`."""


@pytest.fixture
def engine(shared_cluster):
    with fleets.engines("blocks", shared_cluster.endpoints) as start:
        yield start()


@pytest.fixture
def store(shared_cluster):
    with prompts.PromptStore(shared_cluster.endpoints, timeout_s=20) as store:
        yield store


def respond(engine, xargs=None, transfer=None, **fields):
    """Run a request with `xargs` as `vllm_xargs["kvorum"]`, and return the connector's response."""
    engine.side.provenance.origins.invalidate_all()
    sampling = SimpleNamespace(extra_args=None if xargs is None else {"kvorum": xargs})
    request = engine.add(PROMPT, sampling_params=sampling, kv_transfer_params=transfer, **fields)
    engine.settle()
    return (request.response or {}).get("kvorum", {})


def cached(engine, salt=None):
    return engine.serve_cold(
        PROMPT, cache_salt=salt, kv_transfer_params={"kvorum": {"save": False}}
    )


def test_parameters_in_vllm_xargs_survive_a_router(engine, store):
    user = secrets.token_hex(4)
    respond(engine, '{"save": false}', PREFILL)
    assert cached(engine) == 0
    respond(engine, json.dumps({"user": user}), PREFILL)
    assert cached(engine) == HIT
    prompts.delete_user(store, user)
    assert cached(engine) == 0


def test_both_places_add_up(engine):
    response = respond(engine, {"save": False, "user": 1}, {"kvorum": {"account": True, "user": 1}})
    assert (list(response), cached(engine)) == (["account"], 0)


def test_malformed_or_contradicting_parameters_save_nothing_and_say_why(engine):
    malformed = ["", "{", "[]", 7, "[" * 9_000, "{}" + " " * TEXT_CHARS_MAX, '{"\\ud800": 1}']
    # Unlike vLLM's own messages, JSON text can have lone surrogates and integers of any size.
    for value in ('"\\ud800"', "9" * 400, "NaN"):
        malformed += [f'{{"{name}": {value}}}' for name in ("ttl_s", "name", "pin_tokens")]
    for xargs in [*malformed, '{"user": "bob"}']:
        assert respond(engine, xargs, {"kvorum": {"user": "ann"}})["error"].encode()
        assert cached(engine) == 0, xargs


def test_a_prefill_response_is_not_taken_for_the_callers_parameters(engine):
    prefilled = {"kvorum": respond(engine, transfer={"kvorum": {"account": True, "save": False}})}
    assert respond(engine, transfer=prefilled) == prefilled["kvorum"]
    assert cached(engine) == 0, "the caller's parameters are unknown"
    assert respond(engine, '{"account": true}', prefilled) == prefilled["kvorum"]
    assert cached(engine) == HIT
    assert respond(engine, transfer={"kvorum": {"error": "why"}}) == {"error": "why"}


def test_a_decode_engine_leaves_the_pins_to_the_prefill_engine(engine):
    assert "request_params is off" in respond(engine, '{"name": "a"}', PREFILL)["error"]
    assert respond(engine, '{"name": "a"}', {"do_remote_prefill": True}) == {}


@pytest.mark.parametrize("tag", ["", DYNAMO])
def test_nothing_is_saved_under_an_unsaved_salt(engine, tag):
    salt = tag + salts.unsaved_salt("red")
    assert respond(engine, cache_salt=salt) == {}
    assert cached(engine, salt) == 0


def test_a_salt_that_dynamo_has_tagged_is_erased_by_its_plain_value(engine, store):
    salt = secrets.token_hex(4)
    received = [salt, DYNAMO + salt, f"{DYNAMO}other {salt}"]
    for each in received:
        respond(engine, cache_salt=each)
    prompts.delete_salt(store, salt)
    assert [cached(engine, each) for each in received] == [0, 0, HIT]
