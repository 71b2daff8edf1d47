"""What the wrapper sends to each of vLLM's endpoints for a request's user and parameters."""

import json

import httpx2
import openai
import pytest

from kvorum.client.prompts import wrap_openai
from kvorum.client.prompts.chat import marks
from kvorum.client.prompts.salts import is_unsaved
from kvorum.core.errors import InvalidArgumentError

BEAMS = {"use_beam_search": True}
UNSAVED = {"kvorum": {"save": False}}
RESTRICTIONS = [
    {"user": "ann"},
    {"kv_transfer_params": UNSAVED},
    {"vllm_xargs": {"kvorum": '{"save": false}'}},
    {"kv_transfer_params": {"kvorum": {"usr": "ann"}}},
    {"kv_transfer_params": {"max_offload_tokens": 0}},
]
ONLY_SALTED = [
    *((path, {}) for path in ("/v1/embeddings", "/pooling", "/classify", "/score", "/v2/rerank")),
    *((path, {}) for path in ("/v1/decisions", "/v1/systemone", "/invocations")),
    ("/v1/chat/completions", BEAMS),
    ("/v1/completions/", BEAMS),
]


@pytest.fixture(scope="module")
def plain():
    """A client without a network, whose every response is the body that it has sent."""

    def echo(request):
        is_json = request.headers.get("Content-Type") == "application/json"
        return httpx2.Response(200, json=json.loads(request.content) if is_json else {})

    http = httpx2.Client(transport=httpx2.MockTransport(echo))
    options = {"base_url": "http://127.0.0.1", "api_key": "dummy", "max_retries": 0}
    with openai.OpenAI(http_client=http, **options) as client:
        yield client


def sent(client, path, **body):
    return client.post(path, body=body, cast_to=object)


@pytest.mark.parametrize(
    "path",
    [
        "/v1/chat/completions",
        "/v1/chat/completions/batch",
        "/v1/chat/completions/render",
        "/v1/completions",
        "/v1/messages",
        "/v1/responses",
    ],
)
def test_parameters_from_either_place_are_sent_in_both(plain, path):
    xargs = {"session_id": "s", "kvorum": '{"conversation": 7}'}
    body = sent(wrap_openai(plain), path, user="ann", kv_transfer_params=UNSAVED, vllm_xargs=xargs)
    params = {"save": False, "conversation": 7, "user": "ann"}
    assert body["kv_transfer_params"] == {"kvorum": params}
    assert json.loads(body["vllm_xargs"].pop("kvorum")) == params
    assert body["vllm_xargs"] == {"session_id": "s"}
    assert "cache_salt" not in body


def test_a_request_with_tokens_has_them_in_its_sampling_parameters(plain):
    rendered = {"seed": 1, "extra_args": {"kv_transfer_params": {"max_offload_tokens": 0}}}
    body = sent(wrap_openai(plain), "/inference/v1/generate", user="a", sampling_params=rendered)
    assert body["kv_transfer_params"] == {"max_offload_tokens": 0, "kvorum": {"user": "a"}}
    assert body["sampling_params"] == {"seed": 1, "extra_args": {"kvorum": '{"user":"a"}'}}


@pytest.mark.parametrize(
    "xargs", [{"kvorum": '{"save": true}'}, {"kvorum": "{"}, {"kvorum": "[]"}, {"kvorum": 1}, "x"]
)
def test_malformed_or_contradicting_parameters_are_refused(plain, xargs):
    with pytest.raises(InvalidArgumentError, match="vllm_xargs"):
        sent(wrap_openai(plain), "/v1/completions", kv_transfer_params=UNSAVED, vllm_xargs=xargs)


@pytest.mark.parametrize(("path", "fields"), ONLY_SALTED, ids=str)
def test_where_vllm_drops_the_parameters_the_salt_forbids_saving(plain, path, fields):
    for restriction in RESTRICTIONS:
        body = sent(wrap_openai(plain), path, **fields, **restriction)
        assert is_unsaved(body["cache_salt"])
        assert "kvorum" not in {**body.get("kv_transfer_params", {}), **body.get("vllm_xargs", {})}
    harmless = fields | {"kv_transfer_params": {"kvorum": {"account": True, "save": True}}}
    assert sent(wrap_openai(plain), path, **harmless) == harmless


def test_unsaved_requests_of_teams_stay_apart_and_unsaved_through_a_further_wrapper(plain):
    red, blue = (wrap_openai(plain, team=team, secret=b"s") for team in ("red", "blue"))
    salts = [sent(client, "/v1/embeddings", user="ann")["cache_salt"] for client in (red, blue)]
    salts.append(sent(blue, "/v1/embeddings", cache_salt=salts[0])["cache_salt"])
    assert len(set(salts)) == 3
    assert all(map(is_unsaved, salts))


def test_the_pins_of_a_beam_search_are_reported(plain, caplog):
    marks.warn_unpinned.cache_clear()
    sent(wrap_openai(plain), "/v1/completions", cache_control={}, **BEAMS)
    assert "cache marks ignored" in caplog.text


@pytest.mark.parametrize("path", ["/v2/embed", "/cohere/v2/chat", "/generative_scoring", "/new"])
def test_where_vllm_may_drop_the_salt_too_the_request_is_refused(plain, path):
    for restriction in RESTRICTIONS:
        with pytest.raises(InvalidArgumentError, match="cannot send a user"):
            sent(wrap_openai(plain), path, **restriction)
    with pytest.raises(InvalidArgumentError, match="cannot send a team's salt"):
        sent(wrap_openai(plain, team="red", secret=b"s"), path)
    assert sent(wrap_openai(plain), path, model="m") == {"model": "m"}


@pytest.mark.parametrize(
    "options",
    [
        {"extra_headers": {"x-litellm-end-user-id": "ann"}},
        {"extra_body": {"metadata": {"user_id": "ann"}}},
        {"extra_body": {"metadata": '{"user_id": "ann"}'}},
        *({"extra_body": restriction} for restriction in RESTRICTIONS),
    ],
    ids=str,
)
def test_an_upload_of_audio_is_refused_only_with_a_user_or_parameters(plain, options):
    create = wrap_openai(plain).audio.with_raw_response.transcriptions.create
    create(model="m", file=b"sound", prompt="user=ann")
    with pytest.raises(InvalidArgumentError, match="cannot send a user"):
        create(model="m", file=b"sound", **options)


@pytest.mark.parametrize("path", ["/tokenize", "/v1/images/generations", "/v1/moderations"])
def test_a_request_that_saves_no_kv_keeps_its_user(plain, path):
    assert sent(wrap_openai(plain), path, user="ann") == {"user": "ann"}


def test_the_user_id_0_is_sent(plain):
    body = sent(wrap_openai(plain), "/v1/completions", metadata={"user_id": 0})
    assert body["kv_transfer_params"] == {"kvorum": {"user": 0}}
