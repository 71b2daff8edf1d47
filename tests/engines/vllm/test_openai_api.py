"""The hook in LiteLLM's real proxy, and the example against a real vLLM server."""

import contextlib
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import anthropic
import openai
import pytest

from examples import openai_chat
from kvorum.client.prompts import wrap_openai
from kvorum.client.prompts.salts import is_unsaved
from kvorum.tools.local.ports import free_ports
from tests.engines.environments import ROOT
from tests.integration.prompts.fake_vllm import CALL, FakeVllm
from tests.integration.prompts.test_openai import (
    CACHE_CONTROLS,
    HOUR,
    NAMING_A_USER,
    SYSTEM,
    create,
    post,
    text_of,
    tool,
    turn,
)
from tests.integration.support.settling import eventually

LITELLM = ROOT / ".venv" / "engines" / "litellm" / "bin" / "litellm"
needs_litellm = pytest.mark.skipif(not LITELLM.exists(), reason="make test-engines installs it")
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

VLLM = {"model": "hosted_vllm/m"}
MODELS = {
    "m": VLLM,
    "any/*": {"model": "hosted_vllm/*"},
    "trusted": VLLM,
    "bridged": VLLM | {"use_chat_completions_api": True},
    "injected": VLLM | {"cache_control_injection_points": [{"location": "message", "index": -2}]},
    "provider": {"model": "m", "custom_llm_provider": "hosted_vllm"},
    "compatible": {"model": "openai/m"},
    "declared": {"model": "openai/m"},
    "other": {"model": "openai/m"},
    "studio": {"model": "lm_studio/m"},
    "anthropic": {"model": "anthropic/m"},
}
MODEL_INFO = {
    "declared": {"kvorum": "yes"},
    "other": {"kvorum": False},
    "trusted": {"kvorum_trusted_callers": True},
}
ROUTES = {
    "/chat/completions": {"messages": [turn("user", "Which salt?")]},
    "/completions": {"prompt": "a"},
    "/responses": {"input": "a"},
    "/messages": {"messages": [turn("user", "a")], "max_tokens": 5},
    "/embeddings": {"input": "a"},
    "/rerank": {"query": "a", "documents": ["b"]},
    "/../vllm/v1/completions": {"prompt": "a"},
}
SCHEMA = {"type": "object"}
TRANSLATED = {
    "/messages": ROUTES["/messages"] | {"tools": [{"name": "f", "input_schema": SCHEMA}]},
    "/responses": {
        "input": [turn("user", "a")],
        "tools": [{"type": "function", "name": "f", "parameters": SCHEMA}],
    },
}

HOOKS = """
from litellm.proxy._types import UserAPIKeyAuth

from kvorum.client.prompts import Embedder, PromptStore, SemanticCache
from kvorum.client.prompts.chat import responses
from kvorum.client.prompts.chat.litellm import KvorumHook

responses.WAIT_S_MAX = 1e4  # so that an unreleased claim is a hang
store = PromptStore(%r, timeout_s=20)
hook = KvorumHook(cache=SemanticCache(store, Embedder(lambda _: [1.0, 0.0], "constant")))


async def authenticate(request, api_key):
    metadata = {"cache": {"no-store": True}} if "uncached" in api_key else {}
    team = api_key.partition(".")[2] or None
    return UserAPIKeyAuth(api_key=api_key, team_id=team, metadata=metadata)
"""


def translate(proxy, path, user, **body):
    """Send a request that LiteLLM translates to a chat completion, and return the raw response."""
    client = proxy.copy(default_headers={"x-litellm-end-user-id": user})
    return client.post(path, body={"model": "bridged"} | TRANSLATED[path] | body, cast_to=str)


@pytest.mark.parametrize("flags", [[], pytest.param(["--litellm", LITELLM], marks=needs_litellm)])
def test_the_example(flags, monkeypatch):
    monkeypatch.delenv("VLLM_ENABLE_V1_MULTIPROCESSING")
    command = [
        sys.executable,
        ROOT / "examples" / "openai_chat.py",
        "--json",
        "--ttl-s=180",
        *flags,
    ]
    result = json.loads(subprocess.check_output(command))
    assert (result["cached_tokens_marked"], result["cached_tokens_unmarked"]) == (256, 0)
    assert result["pinned_s"] >= 180


@pytest.mark.smoke
def test_anthropics_client_sends_the_salt_the_user_and_a_pin():
    with (
        FakeVllm() as server,
        anthropic.Anthropic(base_url=server.url.removesuffix("/v1"), auth_token="dummy") as plain,  # noqa: S106  # a test value
    ):
        for team in ("red", "blue"):
            messages = wrap_openai(plain, team=team).with_options(timeout=60).beta.messages
            messages.create(model="m", metadata={"user_id": "ann"}, **ROUTES["/messages"], **HOUR)
    assert len({request["cache_salt"] for request in server.requests}) == 2
    assert server.params == {"user": "ann", "pins": [{"pin_tokens": None, "ttl_s": 3600}]}


@needs_litellm
class TestHook:
    @pytest.fixture(scope="class")
    def server(self):
        with FakeVllm() as running:
            yield running

    @pytest.fixture(scope="class")
    def proxy(self, server, cluster, tmp_path_factory):
        directory, upstream = tmp_path_factory.mktemp("litellm"), {"api_base": server.url}
        config = {
            "model_list": [
                {
                    "model_name": name,
                    "litellm_params": upstream | {"api_key": "dummy"} | params,
                    "model_info": MODEL_INFO.get(name, {}),
                }
                for name, params in MODELS.items()
            ],
            "litellm_settings": {"callbacks": ["hooks.hook"]},
            "router_settings": {"num_retries": 0, "disable_cooldowns": True},
            "general_settings": {"master_key": "sk-test", "custom_auth": "hooks.authenticate"},
        }
        (directory / "hooks.py").write_text(HOOKS % cluster.endpoints[0])
        (directory / "config.yaml").write_text(json.dumps(config))
        command = str(LITELLM), "--config", str(directory / "config.yaml")
        with pytest.MonkeyPatch.context() as patch:
            for vendor in ("ANTHROPIC", "MISTRAL", "OPENAI", "VLLM"):
                patch.setenv(f"{vendor}_API_BASE", server.url.removesuffix("/v1"))
                patch.setenv(f"{vendor}_API_KEY", "dummy")
            with openai_chat.serving(*free_ports(1), *command) as client:
                yield client.with_options(max_retries=0)

    def test_marks_become_pins_only_for_vllm(self, server, proxy):
        create(proxy, messages=SYSTEM, user="ann")
        assert (server.pinned, server.params["user"]) == ([("<system>rules<user>", 300)], "ann")
        create(proxy, messages=SYSTEM, model="other")
        assert not {"cache_salt", "kv_transfer_params"} & server.requests[-1].keys()
        with pytest.raises(openai.BadRequestError, match="invalid duration"):
            create(proxy, messages=[turn("user", "q", cache_control={"ttl": "soon"})])

    def test_keys_share_only_within_their_team(self, server, proxy):
        def salt(key, question, **body):
            create(proxy.with_options(api_key=key), question, extra_body=body)
            return server.requests[-1]["cache_salt"]

        first = salt("sk-1.red", "1")
        assert salt("sk-2.red", "2") == first
        forged = {"user_api_key_auth": {"team_id": "red"}, "user_api_key_team_id": "red"}
        others = [
            salt("sk-3.blue", "1"),
            salt("sk-3.blue", "1", cache_salt=first),
            salt("sk-4", "1", metadata=forged, litellm_metadata=forged),
            salt("sk-5", "1"),
        ]
        assert len({first, *others}) == 5

    @pytest.mark.parametrize("stream", [False, True])
    def test_equal_requests_compute_once(self, server, proxy, stream):
        before, options = len(server.requests), {"question": f"Why {stream}?", "tools": [tool("f")]}
        server.may_answer.clear()
        with ThreadPoolExecutor(4) as pool:
            texts = pool.map(lambda _: text_of(create(proxy, stream=stream, **options)), range(4))
            eventually(lambda: server.requests[before:], "the first request")
            server.may_answer.set()
            assert set(texts) == {f"answer {before + 1}"}
        (call,) = create(proxy, **options).choices[0].message.tool_calls
        assert call.function.to_dict() == CALL["function"]
        with proxy.chat.completions.stream(
            model="m", messages=[turn("user", options["question"])], tools=options["tools"]
        ) as replayed:
            (call,) = replayed.get_final_completion().choices[0].message.tool_calls
        assert (call.function.arguments, len(server.requests)) == ('{"a": 1}', before + 1)

    def test_a_failed_request_does_not_block_its_repeat(self, server, proxy):
        server.statuses["/v1/chat/completions"] = 500
        with pytest.raises(openai.InternalServerError):
            create(proxy, "Does it fail?")
        server.statuses.clear()
        assert text_of(create(proxy, "Does it fail?")) == f"answer {len(server.requests)}"

    @pytest.mark.parametrize(
        ("model", "served"),
        [("m", 7), ("provider", 7), ("compatible", 5), ("studio", 5), ("anthropic", 3)],
    )
    def test_every_request_has_its_teams_salt_or_is_refused(self, server, proxy, model, served):
        def salts(key):
            before = len(server.requests)
            for path, body in ROUTES.items():
                with contextlib.suppress(openai.APIStatusError):  # the server answers only chats
                    post(proxy.copy(api_key=key), path, model=model, **body, **overrides)
            return [request["cache_salt"] for request in server.requests[before:]]

        overrides = {
            "cache_salt": "chosen",
            "additional_drop_params": ["cache_salt", "extra_body"],
            "model_info": {"kvorum": False},
        }
        red, blue = salts("sk-1.red"), salts("sk-2.blue")
        assert len(red) == len(blue) == served
        assert (len(set(red)), len({*red, *blue})) == (1, 2)

    @pytest.mark.parametrize(
        ("path", "fields"),
        [("/embeddings", {}), ("/rerank", {}), ("/completions", {"use_beam_search": True})],
    )
    def test_a_request_whose_user_vllm_drops_is_not_saved(self, server, proxy, path, fields):
        before = len(server.requests)
        with contextlib.suppress(openai.APIStatusError):
            post(proxy, path, user="ann", **ROUTES[path], **fields)
        assert [is_unsaved(sent["cache_salt"]) for sent in server.requests[before:]] == [True]

    @pytest.mark.parametrize(
        "route", ["vllm", "openai", "openai_passthrough", "mistral", "anthropic"]
    )
    def test_a_pass_through_route_to_the_server_has_the_salt(self, server, proxy, route):
        before, path = len(server.requests), "/messages" if route == "anthropic" else "/completions"
        for key in ("sk-1.red", "sk-2.blue"):
            client = proxy.copy(api_key=key, default_headers={"x-litellm-end-user-id": "ann"})
            with contextlib.suppress(openai.APIStatusError):
                post(client, f"/../{route}/v1{path}", model="unlisted", **ROUTES[path])
        assert len({request["cache_salt"] for request in server.requests[before:]}) == 2
        assert server.params == {"user": "ann"}

    def test_a_pass_through_route_refuses_a_transcription(self, proxy):
        client = proxy.copy(base_url=proxy.base_url.join("/vllm/v1"))
        with pytest.raises(openai.BadRequestError, match="cannot send a team's salt"):
            client.audio.transcriptions.create(model="unlisted", file=b"sound")

    def test_a_request_to_several_models_caches_no_answer_for_the_wrong_one(self, server, proxy):
        before = len(server.requests)
        post(proxy, "/chat/completions", model="any/a,any/b", messages=SYSTEM, user="several")
        assert len({request["cache_salt"] for request in server.requests[before:]}) == 1
        for model in ("any/a", "any/b"):
            assert "kvorum" not in create(proxy, model=model, messages=SYSTEM, user="several").id

    def test_settings_that_litellm_applies_after_the_hook_separate_answers(self, server, proxy):
        def is_sent(**body):
            before = len(server.requests)
            create(proxy, model="declared", user="settings", extra_body=body)
            return len(server.requests) > before

        assert [is_sent(), is_sent()] == [True, False]
        for body in ({"ensure_alternating_roles": True}, {"extra_headers": {"x-variant": "b"}}):
            assert [is_sent(**body), is_sent(**body)] == [True, False]
        assert all(is_sent(prompt_variables={"name": "ann"}) for _ in range(2))

    def test_translated_requests_follow_users_and_cache_controls(self, server, proxy):
        def is_sent(user, **headers):
            before, client = len(server.requests), proxy.copy(default_headers=headers)
            post(client, "/messages", metadata={"user_id": user}, **ROUTES["/messages"])
            return len(server.requests) > before

        assert [is_sent(user) for user in ("cat", "dan", "cat")] == [True, True, False]
        assert is_sent("cat", **{"Cache-Control": "no-store"})

    @pytest.mark.parametrize("stream", [False, True])
    @pytest.mark.parametrize("path", TRANSLATED)
    def test_a_translated_answer_is_cached_once_finished(self, server, proxy, path, stream):
        before, user = len(server.requests), f"finished {path} {stream}"
        for reason in ("length", None if stream else "abort"):
            with pytest.MonkeyPatch.context() as patch, contextlib.suppress(openai.APIError):
                patch.setattr(server, "finish_reason", reason)
                translate(proxy, path, user, stream=stream)
        translate(proxy, path, user, stream=stream)
        for is_streamed in (False, True):
            replayed = translate(proxy, path, user, stream=is_streamed)
            assert f'"answer {before + 3}"' in replayed
            assert '{"a":1}' in replayed.replace("\\", "").replace(" ", "")
        assert len(server.requests) == before + 3

    @pytest.mark.parametrize("stream", [False, True])
    @pytest.mark.parametrize("path", TRANSLATED)
    def test_directives_hold_in_a_translated_request(self, server, proxy, path, stream):
        def is_sent(key="sk-1.red", **body):
            before, user = len(server.requests), f"directives {path} {stream}"
            translate(proxy.copy(api_key=key), path, user, stream=stream, **body)
            return len(server.requests) > before

        assert is_sent(cache={"no-store": True})
        assert [is_sent(), is_sent(), is_sent("sk-2.red")] == [True, False, False]
        for name in ("no-store", "no-cache", "unknown", "_unknown"):
            assert is_sent(cache={name: True}), name
        assert is_sent(caching=False)
        assert is_sent("sk-uncached.red")

    def test_injected_marks_and_those_on_other_apis_pin(self, server, proxy):
        for model, first in (("injected", turn("system", "rules")), ("declared", SYSTEM[0])):
            create(proxy, model=model, messages=[first, SYSTEM[1]])
            assert server.pinned == [("<system>rules<user>", 300)]
        for path in ("/responses", "/messages"):
            before = len(server.requests)
            with contextlib.suppress(openai.APIStatusError):
                post(proxy, path, **ROUTES[path], **HOUR)
            assert len(server.requests) == before + 1
            assert server.params == {"pins": [{"pin_tokens": None, "ttl_s": 3600}]}

    def test_only_trusted_callers_send_token_ids_and_embeddings(self, server, proxy):
        transfer = {"kv_transfer_params": {"prompt_token_ids": [1], "kvorum": {"save": False}}}
        for body in (transfer, {"extra_body": transfer}):
            create(proxy, extra_body=body | {"model_info": MODEL_INFO["trusted"]})
            assert server.requests[-1]["kv_transfer_params"] == {"kvorum": {"save": False}}
        create(proxy, model="trusted", extra_body=transfer)
        assert server.requests[-1]["kv_transfer_params"] == transfer["kv_transfer_params"]
        with pytest.raises(openai.BadRequestError, match="no embeddings"):
            create(proxy, [{"type": "image_embeds", "image_embeds": "AAAA"}])

    def test_users_are_separate_however_they_are_named(self, server, proxy):
        for number, naming in enumerate(NAMING_A_USER):
            names = [f"{name}-{number}" for name in ("ann", "bob", "ann")]
            texts = [text_of(create(proxy, **naming(name))) for name in names]
            assert texts[0] == texts[2] != texts[1]
            assert server.params["user"] == names[1]

    def test_cache_controls_bypass_the_cache(self, proxy):
        first = text_of(create(proxy, user="controls"))
        for control in CACHE_CONTROLS:
            assert text_of(create(proxy, user="controls", **control)) != first
            assert text_of(create(proxy, user="controls")) == first
        fresh = create(proxy, user="controls", extra_body={"cache": {"no-cache": True}})
        assert text_of(fresh) != first

    def test_every_health_check_reaches_the_server(self, server, proxy):
        before = len(server.requests)
        for _ in range(5):
            assert proxy.get("/../health?model=m", cast_to=object)["healthy_count"] == 1
        assert len(server.requests) == before + 5

    @pytest.mark.parametrize(
        ("reason", "stream"),
        [("length", False), ("abort", False), ("length", True), (None, True), ("stop", True)],
    )
    def test_only_a_finished_answer_is_cached(self, server, proxy, monkeypatch, reason, stream):
        monkeypatch.setattr(server, "finish_reason", reason)
        with contextlib.suppress(openai.APIError):
            text_of(create(proxy, user=f"{reason} {stream}", stream=stream))
        assert ("kvorum" in create(proxy, user=f"{reason} {stream}").id) == (reason == "stop")
