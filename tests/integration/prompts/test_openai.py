"""The wrapper around the real OpenAI SDK: marks, teams and the semantic cache."""

import asyncio
import copy
import gc
import json
from concurrent.futures import ThreadPoolExecutor

import openai
import pydantic
import pytest
from openai.types.chat import ChatCompletion, ChatCompletionChunk

from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.client.prompts import Embedder, SemanticCache, delete_user, wrap_openai
from kvorum.client.prompts.chat import marks, responses
from kvorum.core.errors import InvalidArgumentError
from tests.integration.prompts.fake_vllm import CALL, FakeVllm
from tests.integration.support.settling import eventually, eventually_async

pytestmark = pytest.mark.slow

SAME = Embedder(lambda _: [1.0, 0.0], "constant")
MARK = {"cache_control": {"type": "ephemeral"}}
HOUR = {"cache_control": {"type": "ephemeral", "ttl": "1h"}}
IMAGE = {"type": "image_url", "image_url": {"url": "data:,"}}


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(marks, "_POSITIONS", {})
    monkeypatch.setattr(marks, "_POSITION_TTL_S", 1 << 40)
    marks.warn_unpinned.cache_clear()
    with FakeVllm() as running:
        yield running


@pytest.fixture
def plain(server):
    with openai.OpenAI(base_url=server.url, api_key="dummy", max_retries=0) as client:
        yield client


@pytest.fixture
def cache(store, monkeypatch):
    monkeypatch.setattr(responses, "WAIT_S_MAX", 1e4)  # so that an unreleased claim is a hang
    with SemanticCache(store, SAME) as opened:
        yield opened


def part(text, **fields):
    return {"type": "text", "text": text, **fields}


def turn(role, content, **fields):
    return {"role": role, "content": content, **fields}


def tool(name, **fields):
    return {"type": "function", "function": {"name": name}, **fields}


def create(client, question="Why?", **options):
    options = {"model": "m", "messages": [turn("user", question)]} | options
    return client.chat.completions.create(**options)


def text_of(response):
    if isinstance(response, ChatCompletion):
        return response.choices[0].message.content
    return "".join(one.delta.content or "" for chunk in response for one in chunk.choices)


SYSTEM = [turn("system", [part("rules", **MARK)]), turn("user", "q")]


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        ({"messages": SYSTEM}, [("<system>rules<user>", 300)]),
        ({"messages": SYSTEM, "tools": [tool("f")]}, [("<system>rules[f]<user>", 300)]),
        ({"messages": [turn("system", "a", **HOUR), SYSTEM[1]]}, [("<system>a<user>", 3600)]),
        ({"messages": [turn("user", [IMAGE | MARK, part("q")])]}, [("<user><image>", 300)]),
        ({"messages": SYSTEM[1:], "extra_body": HOUR}, [("<user>q", 3600)]),
        (
            {"messages": [turn("user", [part("a", prompt_cache_breakpoint={}), part("b")])]},
            [("<user>a", 1800)],
        ),
        (
            {
                "messages": [*SYSTEM, turn("user", "r", **MARK)],
                "tools": [tool("f", **HOUR), tool("g")],
            },
            [
                ("<system>rules[f][", 3600),
                ("<system>rules[f][g]<user>", 300),
                ("<system>rules[f][g]<user>q<user>r", 300),
            ],
        ),
        (
            {"messages": [turn("user", [part(letter, **MARK) for letter in "abcdef"])]},
            [(f"<user>{text}", 300) for text in ("a", "abcd", "abcde", "abcdef")],
        ),
    ],
)
def test_a_mark_pins_what_precedes_it(server, plain, request_, expected):
    given = copy.deepcopy(request_)
    assert text_of(create(wrap_openai(plain), **request_)) == "answer 1"
    assert server.pinned == expected
    assert len(RequestParams.parse(server.params).pins) == len(expected)
    assert "cache_" not in str([server.requests, server.probes])
    assert request_ == given


def test_a_prefix_is_tokenized_once_and_an_unmarked_request_is_unchanged(server, plain):
    for question in "ab":
        create(wrap_openai(plain), messages=[SYSTEM[0], turn("user", question)])
        gc.collect()
    assert (len(server.probes), server.pinned) == (2, [("<system>rules<user>", 300)])
    create(wrap_openai(plain))
    create(plain)
    assert server.requests[-1] == server.requests[-2]


def test_a_name_beside_marks_names_the_first(server, plain):
    named = {"kv_transfer_params": {"kvorum": {"name": "rules"}}}
    create(wrap_openai(plain), messages=SYSTEM, extra_body=named)
    assert server.params == {"pins": [{"pin_tokens": 19, "ttl_s": 300, "name": "rules"}]}


def test_a_mark_that_the_template_omits_pins_nothing(server, plain, monkeypatch):
    monkeypatch.setattr("tests.integration.prompts.fake_vllm.render", lambda _: "no tools")
    create(wrap_openai(plain), tools=[tool("f", **MARK)])
    assert (len(server.probes), server.params) == (2, {})


def test_without_tokenize_the_request_is_answered_unpinned(server, plain, caplog):
    server.statuses["/tokenize"] = 404
    assert text_of(create(wrap_openai(plain), messages=SYSTEM)) == "answer 1"
    assert server.pinned == []
    assert "cache marks ignored" in caplog.text


@pytest.mark.parametrize(
    "mark", ["ephemeral", {"type": "x"}, {"ttl": "soon"}, {"ttl": 0}, {"ttl": -1}]
)
def test_a_malformed_mark_is_refused(server, plain, mark):
    with pytest.raises(InvalidArgumentError, match="cache_control"):
        create(wrap_openai(plain), messages=[turn("user", "q", cache_control=mark)])
    assert server.requests == []


def test_each_team_has_a_salt_that_no_request_can_choose(server, plain):
    def salt(team, secret="s", **body):  # noqa: S107  # a test value
        create(
            wrap_openai(plain, team=team, secret=secret).with_options(timeout=60), extra_body=body
        )
        return server.requests[-1]["cache_salt"]

    first = salt("a")
    assert len({first, salt("a"), salt("b"), salt("a", "t"), salt("b", cache_salt=first)}) == 4
    wrap_openai(plain, team="a", secret=b"s").responses.with_raw_response.create(model="m")
    assert server.requests[-1]["cache_salt"] == first


def test_the_user_and_the_callers_own_parameters_are_passed_on(server, plain):
    transfer = {"other": 1, "kvorum": {"conversation": "c"}}
    create(wrap_openai(plain), user="ann", extra_body={"kv_transfer_params": transfer})
    expected = {"other": 1, "kvorum": {"conversation": "c", "user": "ann"}}
    assert server.requests[-1]["kv_transfer_params"] == expected


def post(client, path, **body):
    return client.post(path, body={"model": "m"} | body, cast_to=object)


def test_copies_and_further_wrappers_keep_the_team(server, plain):
    red = wrap_openai(plain, team="red", secret=b"s")
    with openai.DefaultHttpxClient() as http:
        for client in (
            red.with_options(http_client=http),
            red.copy(timeout=60).copy(http_client=http).copy(),
            copy.copy(red).copy(http_client=http),
            wrap_openai(red),
            wrap_openai(red, team="red"),
            wrap_openai(wrap_openai(plain, team="blue", secret=b"s"), team="red"),
        ):
            create(client, messages=SYSTEM)
            assert server.requests[-1]["cache_salt"] == marks.team_salt("red", "s", None)
            assert len(server.pinned) == 1


@pytest.mark.parametrize(
    "path", ["/messages?beta=true", "/embeddings", "/chat/completions/", "/chat/completions/batch"]
)
def test_every_endpoint_that_takes_a_salt_gets_it(server, plain, path):
    post(wrap_openai(plain, team="red", secret=b"s"), path)
    assert server.requests[-1]["cache_salt"] == marks.team_salt("red", "s", None)


@pytest.mark.parametrize(
    "send",
    [
        lambda client: post(client, "/messages/batches"),
        lambda client: post(client, "/unknown"),
        lambda client: client.post("/completions", body=[1], cast_to=object),
        lambda client: client.audio.transcriptions.create(model="m", file=b"sound"),
        lambda client: client.responses.connect()._prepare_url(),
    ],
    ids=["batch", "unknown", "array", "multipart", "websocket"],
)
def test_a_teams_request_that_cannot_have_a_salt_is_refused(server, plain, send):
    with pytest.raises(InvalidArgumentError, match="cannot send a team's salt"):
        send(wrap_openai(plain, team="red"))
    assert server.requests == []


@pytest.mark.parametrize(("path", "field"), [("/responses", "input"), ("/messages", "messages")])
def test_other_apis_pin_a_whole_request_and_warn_of_other_marks(server, plain, caplog, path, field):
    post(wrap_openai(plain), path, **{field: SYSTEM[1:]}, **HOUR)
    assert server.params == {"pins": [{"pin_tokens": None, "ttl_s": 3600}]}
    assert "cache marks ignored" not in caplog.text
    for _ in range(2):
        post(wrap_openai(plain), path, **{field: SYSTEM})
    assert (caplog.text.count("cache marks ignored"), server.probes) == (1, [])


NAMING_A_USER = [
    lambda name: {"extra_headers": {"x-litellm-end-user-id": name}},
    lambda name: {"extra_headers": {"X-LiteLLM-Customer-Id": name}, "user": "app"},
    lambda name: {"metadata": {"user_id": name}},
    lambda name: {"safety_identifier": name},
    lambda name: {"extra_body": {"metadata": json.dumps({"user_id": name})}},
]
CACHE_CONTROLS = [
    {"extra_headers": {"Cache-Control": "No-Store"}},
    {"extra_headers": {"Cache-Control": "no-cache, max-age=0"}},
    {"extra_body": {"cache": {"no-store": True}}},
    {"extra_body": {"cache": {"s-maxage": 0}}},
    {"extra_body": {"cache": {"use-cache": False}}},
    {"extra_body": {"caching": False}},
]


class TestSemanticCache:
    @pytest.mark.parametrize("naming", NAMING_A_USER, ids=["one", "two", "dict", "safety", "text"])
    def test_users_are_separate_however_they_are_named(self, server, plain, cache, naming):
        client = wrap_openai(wrap_openai(plain, cache=cache), team="red", secret=b"s", cache=cache)
        texts = [text_of(create(client, **naming(name))) for name in ("ann", "bob", "ann")]
        assert (texts, server.params["user"]) == (["answer 1", "answer 2", "answer 1"], "bob")

    def test_cache_controls_bypass_or_replace_the_response(self, plain, cache):
        client = wrap_openai(plain, cache=cache)
        create(client)
        for control in CACHE_CONTROLS:
            assert text_of(create(client, **control)) != text_of(create(client)) == "answer 1"
            assert "kvorum" not in create(client, **control).id
        fresh = text_of(create(client, extra_headers={"Cache-Control": "no-cache"}))
        eventually(lambda: text_of(create(client)) == fresh != "answer 1", "the new response")

    @pytest.mark.parametrize("stream", [False, True])
    def test_only_a_usable_answer_is_cached(self, server, plain, cache, stream):
        client = wrap_openai(plain, cache=cache)
        city = {"required": ["city"], "properties": {"pattern": {"type": "string"}}}
        schema = {"type": "json_schema", "json_schema": {"schema": city}}
        cases = [
            ("length", "cut", {}, False),
            (None, "cut", {}, False),
            ("stop", " ", {}, False),
            ("stop", "one of two", {"n": 2}, False),
            ("stop", "no call", {"tool_choice": "required"}, False),
            ("tool_calls", "", {"tools": [tool("another")]}, False),
            ("tool_calls", "", {"tools": [tool("f")]}, True),
            ("stop", '{"ci', {"response_format": {"type": "json_object"}}, False),
            ("stop", "[NaN]", {"response_format": {"type": "json_object"}}, False),
            (
                "stop",
                "{}",
                {"extra_body": {"structured_outputs": {"json": json.dumps(city)}}},
                False,
            ),
            ("stop", "z", {"extra_body": {"structured_outputs": {"choice": ["a"]}}}, False),
            ("stop", "{}", {"response_format": schema}, False),
            ("stop", '{"city": 1}', {"response_format": schema}, True),
        ]
        for reason, content, options, is_cached in cases:
            server.finish_reason, server.content = reason, content
            text_of(create(client, stream=stream, **options))
            assert ("kvorum" in create(client, **options).id) == is_cached, (reason, content)

    def test_a_cut_off_answer_of_an_earlier_release_is_a_miss(self, server, plain, cache):
        client = wrap_openai(plain, cache=cache)
        server.finish_reason = "length"
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(responses, "is_usable", lambda *_: True)
            assert text_of(create(client)) == text_of(create(client))
        assert text_of(create(client)) == "answer 2"

    @pytest.mark.parametrize("first_streams", [False, True])
    def test_a_hit_has_the_sdks_types_streamed_or_not(self, server, plain, cache, first_streams):
        client, options = wrap_openai(plain, cache=cache), {"tools": [tool("f")]}
        assert (
            text_of(create(client, "How do I pay?", stream=first_streams, **options)) == "answer 1"
        )
        hit = create(client, "how can I pay", **options)
        ChatCompletion.model_validate(hit.to_dict())
        assert hit.choices[0].message.tool_calls[0].function.to_dict() == CALL["function"]
        options |= {"stream_options": {"include_usage": True}}
        stream = create(client, "How do I pay?", stream=True, **options)
        assert type(stream) is openai.Stream
        chunks = [ChatCompletionChunk.model_validate(chunk.to_dict()) for chunk in stream]
        assert (text_of(hit), text_of(chunks), chunks[-1].usage.total_tokens) == (
            "answer 1",
        ) * 2 + (0,)
        assert len(server.requests) == 1

    def test_the_sdks_helpers_use_the_cache(self, server, plain, cache):
        completions = wrap_openai(plain, cache=cache).chat.completions
        request = {"model": "m", "messages": SYSTEM}
        assert text_of(completions.parse(**request)) == "answer 1"
        assert text_of(completions.with_raw_response.create(**request).parse()) == "answer 1"
        with completions.stream(**request) as stream:
            assert text_of(stream.get_final_completion()) == "answer 1"
        with pytest.raises(pydantic.ValidationError):  # another format is another request
            completions.parse(response_format=pydantic.create_model("M", a=int), **request)
        assert len(server.requests) == 2

    def test_teams_users_and_parameters_are_separate(self, plain, cache, store):
        client = wrap_openai(plain, secret=b"s", cache=cache)
        user = store.name  # an erasure covers the stores of all tests
        cases = [("a", {}), ("b", {}), ("a", {"user": user}), ("a", {"temperature": 0})]
        for _ in range(2):
            texts = [text_of(create(wrap_openai(client, team=x), **y)) for x, y in cases]
            assert texts == [f"answer {number}" for number in (1, 2, 3, 4)]
        assert delete_user(store, user).values == 1
        assert text_of(create(wrap_openai(client, team="a"), user=user)) == "answer 5"

    def test_failed_aborted_and_unsaved_requests_are_not_cached(self, server, plain, cache):
        client = wrap_openai(plain, cache=cache)
        server.statuses["/v1/chat/completions"] = 500
        with pytest.raises(openai.InternalServerError):
            create(client)
        server.statuses.clear()
        create(client, stream=True).close()
        create(client, extra_body={"kv_transfer_params": {"kvorum": {"save": False}}})
        server.finish_reason = "abort"
        assert [text_of(create(client, stream=x)) for x in (False, True, False)] == [
            f"answer {number}" for number in (4, 5, 6)
        ]

    @pytest.mark.parametrize("stream", [False, True])
    def test_equal_requests_of_all_workers_compute_once(
        self, server, plain, cache, other_store, stream, monkeypatch
    ):
        monkeypatch.setattr(responses, "_UNREAD_S", 1e4)
        server.may_answer.clear()
        with SemanticCache(other_store, SAME) as other, ThreadPoolExecutor(8) as pool:
            clients = [wrap_openai(plain, cache=one) for one in (cache, other)] * 4
            texts = pool.map(lambda client: text_of(create(client, stream=stream)), clients)
            eventually(lambda: server.requests, "the first request")
            server.may_answer.set()
            assert set(texts) == {"answer 1"}
        assert len(server.requests) == 1

    def test_an_unread_stream_does_not_block_an_equal_request(self, plain, cache):
        client = wrap_openai(plain, cache=cache)
        streams = [create(client, stream=True) for _ in range(2)]
        assert [text_of(stream) for stream in streams] == ["answer 1", "answer 2"]

    async def test_async_client_uses_the_cache(self, server, cache, monkeypatch):
        monkeypatch.setattr(responses, "_UNREAD_S", 1e4)
        plain = openai.AsyncOpenAI(base_url=server.url, api_key="dummy", max_retries=0)
        async with wrap_openai(plain, cache=cache) as client:

            async def ask(stream):
                response = await create(client, messages=SYSTEM, stream=stream)
                return text_of([chunk async for chunk in response] if stream else response)

            server.may_answer.clear()
            cancelled = asyncio.create_task(ask(False))
            await eventually_async(lambda: asyncio.sleep(0, server.requests), "the first request")
            cancelled.cancel()
            claims = cache.store.table("claims", quota_bytes=1)
            await eventually_async(lambda: asyncio.sleep(0, not claims.list()), "its release")
            server.may_answer.set()
            assert set(await asyncio.gather(*map(ask, [True, False] * 3))) == {"answer 2"}
            assert (len(server.requests), server.pinned) == (2, [("<system>rules<user>", 300)])
        assert plain.is_closed()

    @pytest.mark.parametrize("failure", ["cluster", "embedder", "closed"])
    def test_a_failing_cache_loses_no_answer(self, plain, store, dead_store, failure):
        embedder = Embedder(lambda _: 1 / 0, "broken") if failure == "embedder" else SAME
        with SemanticCache(dead_store if failure == "cluster" else store, embedder) as cache:
            if failure == "closed":
                store.close()
            client = wrap_openai(plain, cache=cache)
            assert [text_of(create(client, stream=x)) for x in (False, True)] == [
                "answer 1",
                "answer 2",
            ]
