"""The wrapper around the real OpenAI SDK: marks, teams and the semantic cache."""

import asyncio
import copy
import gc
from concurrent.futures import ThreadPoolExecutor

import openai
import pydantic
import pytest
from openai.types.chat import ChatCompletion, ChatCompletionChunk

from kvorum.client.engines.connector.request_params import RequestParams
from kvorum.client.prompts import Embedder, SemanticCache, delete_user, wrap_openai
from kvorum.client.prompts.chat import marks, responses
from kvorum.core.errors import InvalidArgumentError
from tests.integration.prompts.fake_vllm import CALL, FakeVllm
from tests.integration.support.settling import eventually, eventually_async

SAME = Embedder(lambda _: [1.0, 0.0], "constant")
MARK = {"cache_control": {"type": "ephemeral"}}
HOUR = {"cache_control": {"type": "ephemeral", "ttl": "1h"}}
IMAGE = {"type": "image_url", "image_url": {"url": "data:,"}}


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(marks, "_POSITIONS", {})
    monkeypatch.setattr(marks, "_POSITION_TTL_S", 1 << 40)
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


@pytest.mark.slow
class TestSemanticCache:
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
        cases = [("a", {}), ("b", {}), ("a", {"user": "ann"}), ("a", {"temperature": 0})]
        for _ in range(2):
            texts = [
                text_of(create(wrap_openai(plain, team=x, cache=cache), **y)) for x, y in cases
            ]
            assert texts == [f"answer {number}" for number in (1, 2, 3, 4)]
        assert delete_user(store, "ann").values == 1
        assert text_of(create(wrap_openai(plain, team="a", cache=cache), user="ann")) == "answer 5"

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
