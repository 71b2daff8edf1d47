"""The hook, with a stub for LiteLLM. `tests/engines` runs it in the real proxy."""

import importlib
import json
import sys
from types import SimpleNamespace

import pytest

from kvorum.client.prompts import chat
from kvorum.client.prompts.salts import is_unsaved
from tests.compat.connectors import StubImporter


class Logging:
    def __init__(self):
        self.model_call_details = {}


@pytest.fixture
def module(monkeypatch):
    monkeypatch.setattr(sys, "meta_path", [StubImporter(), *sys.meta_path])
    before = set(sys.modules)
    yield importlib.import_module("kvorum.client.prompts.chat.litellm")
    for name in sys.modules.keys() - before:
        if "litellm" in name:
            del sys.modules[name]
    del chat.litellm, chat.litellm_calls


@pytest.fixture
def call(module):
    """Return a function that runs the hook for a kind of call, and returns the new arguments."""
    module.filter_out_litellm_params = dict
    hook = module.KvorumHook(secret=b"s")

    async def call(kind, **kwargs):
        deployment = {"model": "m", "custom_llm_provider": "hosted_vllm", "api_base": "unused"}
        kwargs = deployment | {"litellm_logging_obj": Logging()} | kwargs
        return await hook.async_pre_call_deployment_hook(kwargs, SimpleNamespace(value=kind))

    return call


def test_the_hook_warns_once_and_only_on_python_3_11(caplog, module):
    module.KvorumHook()
    records = [*caplog.get_records("setup"), *caplog.records]
    warnings = [record for record in records if "Python 3.12 or newer" in record.getMessage()]
    assert len(warnings) == (1 if sys.version_info < (3, 12) else 0)


@pytest.mark.parametrize("kind", ["acompletion", "atext_completion", "aresponses"])
async def test_parameters_are_sent_in_both_places_also_by_a_second_run(call, kind):
    xargs = {"session_id": "s", "kvorum": '{"save": false}'}
    kwargs = await call(kind, user="ann", vllm_xargs=xargs)
    body, params = kwargs["extra_body"], {"save": False, "user": "ann"}
    assert "vllm_xargs" not in kwargs
    assert body["kv_transfer_params"] == {"kvorum": params}
    assert json.loads(body["vllm_xargs"]["kvorum"]) == params
    assert body["vllm_xargs"]["session_id"] == "s"
    assert (await call("acompletion", **kwargs))["extra_body"] == body


async def test_dropping_vllm_xargs_drops_all_but_kvorums(call):
    dropped = ["vllm_xargs", "seed"]
    kwargs = await call("aresponses", user="a", vllm_xargs={"x": 1}, additional_drop_params=dropped)
    assert kwargs["extra_body"]["vllm_xargs"] == {"kvorum": '{"user":"a"}'}
    assert kwargs["additional_drop_params"] == ["seed"]


@pytest.mark.parametrize("kind", ["acompletion", "atext_completion", "aembedding", "arerank"])
async def test_where_vllm_drops_the_user_the_salt_forbids_saving(call, kind):
    fields = {"use_beam_search": True} if "completion" in kind else {}
    kwargs = await call(kind, user="ann", **fields)
    salt = kwargs["extra_body"]["cache_salt"]
    assert is_unsaved(salt)
    assert (await call(kind, **kwargs))["extra_body"]["cache_salt"] == salt
    assert not is_unsaved((await call(kind, **fields))["extra_body"]["cache_salt"])


async def test_a_pass_through_route_sends_the_user_or_forbids_saving(call):
    async def sent(path):
        return (await call("allm_passthrough_route", endpoint=path, json={"user": "ann"}))["json"]

    assert (await sent("v1/chat/completions/batch"))["vllm_xargs"] == {"kvorum": '{"user":"ann"}'}
    assert is_unsaved((await sent("pooling"))["cache_salt"])
