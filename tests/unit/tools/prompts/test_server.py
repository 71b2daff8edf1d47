"""Calls to a user's server, and their errors."""

import socket

import pytest

from kvorum.core.errors import DeadlineError, UnavailableError
from kvorum.tools.errors import CommandError, UsageError
from kvorum.tools.prompts.request import SavedRequest
from kvorum.tools.prompts.server import EngineServer, parse_url
from tests.integration.vllm import frontend


@pytest.mark.parametrize("path", ["", "/", "/v1", "/v1/chat/completions", "/v1/completions/"])
def test_the_urls_of_an_api_name_its_server(path):
    assert parse_url(f"localhost:8000{path}", "--url") == "http://localhost:8000"
    assert parse_url(f"https://localhost/llama{path}", "--url") == "https://localhost/llama"


@pytest.mark.parametrize("url", ["", "file:///x", "http://a:secret@b", "b:secret", "b?secret", "["])
def test_an_invalid_url_is_not_quoted(url):
    with pytest.raises(UsageError) as raised:
        parse_url(url, "--url")
    assert "secret" not in str(raised.value)


def test_the_api_key_is_sent_and_never_shown():
    with frontend.serving(None, "model", api_key="right") as server:
        assert EngineServer(server.url, "right", 60).models()[0].id == "model"
        refused = EngineServer(server.url, "secret", 60)
        with pytest.raises(CommandError, match=r"401.*VLLM_API_KEY") as raised:
            refused.models()
    assert "secret" not in f"{raised.value} {refused!r}"


@pytest.mark.parametrize(
    ("status", "error"), [(200, CommandError), (400, UsageError), (503, UnavailableError)]
)
def test_a_failure_has_a_type_and_no_salt(status, error):
    with frontend.serving(None, "model") as server:
        server.responses["/tokenize"] = status, {"input": "secret"}
        with pytest.raises(error, match="/tokenize") as raised:
            EngineServer(server.url, None, 60).tokenize(
                SavedRequest(prompt="", cache_salt="secret")
            )
    assert "secret" not in str(raised.value)


def test_a_server_that_is_down_or_hangs():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with pytest.raises(UnavailableError):
            EngineServer(url, None, 60).models()
        listener.listen()
        with pytest.raises((DeadlineError, UnavailableError), match=r"no response|timed out"):
            EngineServer(url, None, 0.02).models()
