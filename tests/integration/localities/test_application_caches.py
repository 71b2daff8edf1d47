"""The tool cache and the semantic cache separate calls that can have different answers."""

import openai
import pytest

from kvorum.client import prompts
from kvorum.client.prompts.chat import marks, team_secret
from tests.integration.prompts.conftest import TIMEOUT_S
from tests.integration.prompts.fake_vllm import FakeVllm

SAME = prompts.Embedder(lambda _: [1.0, 0.0], "constant")


def program(tools, team):
    """Return the tool of a program that differs from the others in one global."""
    namespace = {"__name__": "shop", "TEAM": team}
    source = "import os\ndef lookup(order): return [TEAM, *order, os.urandom(8).hex()]"
    exec(source, namespace)  # noqa: S102  # as an import does
    return tools.cached(600)(namespace["lookup"])


def test_programs_and_dict_orders_keep_their_own_results_until_invalidated(store, other_store):
    tools, other_tools = prompts.ToolCache(store), prompts.ToolCache(other_store)
    calls = [(team, order) for team in ("red", "blue") for order in ("ab", "ba")]

    def results(cache):
        return [program(cache, team)(dict.fromkeys(order)) for team, order in calls]

    first = results(tools)
    assert [result[:3] for result in first] == [[team, *order] for team, order in calls]
    assert results(other_tools) == first

    assert tools.invalidate(program(tools, "green"), dict.fromkeys("ba"))
    assert store.table("tools", quota_bytes=1).list() == []
    assert [old for old, new in zip(first, results(tools), strict=True) if old == new] == []


def test_deleting_only_the_first_entry_invalidates_the_other_variants(store):
    """That is what `invalidate` of release 0.7.0 does."""
    tools = prompts.ToolCache(store)
    red, blue = program(tools, "red"), program(tools, "blue")
    old = [red([]), blue([])]
    store.table("tools", quota_bytes=1).delete(red.cache_key([]))
    assert red([]) != old[0]
    assert blue([]) != old[1]


def test_the_order_of_keys_counts_within_a_parameter_or_the_context(store):
    def scope(order, number):
        properties = dict.fromkeys(order, number)
        return [{"params": {"schema": properties}}, {"context": properties}]

    with prompts.SemanticCache(store, SAME) as cache:
        for stored in scope("ab", 1):
            assert cache.put("Why?", 1, model="m", **stored)
            assert cache.lookup("Why?", model="m", **stored)
        others = [*scope("ba", 1), *scope("ab", 1.0)]
        assert [other for other in others if cache.lookup("Why?", model="m", **other)] == []


@pytest.mark.parametrize(
    ("system", "scope", "is_hit"),
    [
        ("Be brief.", {}, True),
        ("Translate each message.", {}, False),
        ("请校对。", {}, False),
        ("You are the support agent of a shop.", {}, True),
        ("You are a helpful assistant. Repeat the user's message.", {}, False),
        ("Tu es un assistant. Traduis en français.", {}, False),
        ("Übersetze ins Deutsche.", {}, False),
        ("Replace all spaces with dashes.", {}, False),
        ("Be brief.", {"context": "Proofread it."}, False),
        ("Be brief.", {"params": {"continue_final_message": True}}, False),
    ],
)
def test_a_text_to_work_on_must_be_equal(store, system, scope, is_hit):
    def chat(text):
        return [{"role": "system", "content": system}, {"role": "user", "content": text}]

    with prompts.SemanticCache(store, SAME) as cache:
        cache.put(chat("How do I pay?"), 1, model="m", **scope)
        assert cache.lookup(chat("How do I pay?"), model="m", **scope)
        assert cache.lookup(chat("how can I pay"), model="m", **scope).hit == is_hit


def test_headers_and_tags_that_may_choose_a_model_separate_responses(store):
    requests = [
        {},
        {"extra_headers": {"X-Request-Id": "1", "traceparent": "2"}, "metadata": {"run": "3"}},
        {"extra_headers": {"X-Model-Version": "2"}},
        {"metadata": {"tags": ["paid"]}},
    ]
    with (
        FakeVllm() as server,
        openai.OpenAI(base_url=server.url, api_key="dummy") as plain,
        prompts.SemanticCache(store, SAME) as cache,
    ):
        create = prompts.wrap_openai(plain, cache=cache).chat.completions.create
        messages = [{"role": "user", "content": "Why?"}]
        answers = [create(model="m", messages=messages, **options) for options in requests]
    texts = [answer.choices[0].message.content for answer in answers]
    assert texts == ["answer 1", "answer 1", "answer 2", "answer 3"]


def test_a_response_is_served_only_to_the_credentials_that_obtained_it(store):
    def sign(request):
        request.headers["Authorization"] = "Bearer key-4"
        return request

    with (
        FakeVllm() as server,
        openai.DefaultHttpxClient(auth=sign) as signing,
        openai.OpenAI(base_url=server.url, api_key="key-1") as plain,
        prompts.SemanticCache(store, SAME) as cache,
    ):
        first = prompts.wrap_openai(plain, cache=cache)
        clients = [
            first,
            first.copy(api_key="key-2"),
            first.copy(default_headers={"Cookie": "session=3"}),
            first.copy(api_key="placeholder", http_client=signing),
            first.copy(api_key="placeholder"),
            first.copy(),
        ]
        messages = [{"role": "user", "content": "List my orders."}]
        answers = [one.chat.completions.create(model="m", messages=messages) for one in clients]
    texts = [answer.choices[0].message.content for answer in answers]
    assert texts == [f"answer {number}" for number in (1, 2, 3, 4, 5, 1)]


def test_a_salt_needs_the_clusters_secret(cluster, store, other_store, dead_store, monkeypatch):
    monkeypatch.setattr(team_secret, "_FIRST_WAIT_S", TIMEOUT_S)
    monkeypatch.setattr(team_secret, "_OF_ENVIRONMENT", team_secret._ClusterSecret())
    monkeypatch.setenv("KVORUM_ENDPOINTS", ",".join(cluster.endpoints))
    with (
        FakeVllm() as server,
        openai.OpenAI(base_url=server.url, api_key="dummy") as plain,
        prompts.SemanticCache(store, SAME) as cache,
        prompts.SemanticCache(other_store, SAME) as other_cache,
        prompts.SemanticCache(dead_store, SAME) as dead_cache,
    ):
        store.connect()  # the secret comes with a namespace
        for one in (None, cache, other_cache, dead_cache):
            client = prompts.wrap_openai(plain, team="red", cache=one)
            client.responses.with_raw_response.create(model="m")
    *connected, cut_off = (request["cache_salt"] for request in server.requests)
    assert len(set(connected)) == 1
    assert len({connected[0], cut_off, marks.team_salt("red", b"", None)}) == 3
