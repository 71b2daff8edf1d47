"""The hook in LiteLLM's real proxy, and the example against a real vLLM server."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import openai
import pytest

from examples import openai_chat
from kvorum.cli.local.ports import free_ports
from tests.engines.environments import ROOT
from tests.integration.prompts.fake_vllm import CALL, FakeVllm
from tests.integration.prompts.test_openai import SYSTEM, create, text_of, tool, turn
from tests.integration.support.settling import eventually

LITELLM = ROOT / ".venv" / "engines" / "litellm" / "bin" / "litellm"
needs_litellm = pytest.mark.skipif(not LITELLM.exists(), reason="make test-engines installs it")
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

HOOKS = """
from litellm.proxy._types import UserAPIKeyAuth

from kvorum.client.prompts import Embedder, PromptStore, SemanticCache
from kvorum.client.prompts.chat import responses
from kvorum.client.prompts.chat.litellm import KvorumHook

responses.WAIT_S_MAX = 1e4  # so that an unreleased claim is a hang
store = PromptStore(%r, timeout_s=20)
hook = KvorumHook(cache=SemanticCache(store, Embedder(lambda _: [1.0, 0.0], "constant")))


async def authenticate(request, api_key):
    return UserAPIKeyAuth(api_key=api_key, team_id=api_key.partition(".")[2] or None)
"""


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


@needs_litellm
class TestHook:
    @pytest.fixture(scope="class")
    def server(self):
        with FakeVllm() as running:
            yield running

    @pytest.fixture(scope="class")
    def proxy(self, server, cluster, tmp_path_factory):
        directory, upstream = tmp_path_factory.mktemp("litellm"), {"api_base": server.url}
        models = {"m": "hosted_vllm/m", "other": "openai/m"}
        config = {
            "model_list": [
                {"model_name": x, "litellm_params": upstream | {"model": y, "api_key": "dummy"}}
                for x, y in models.items()
            ],
            "litellm_settings": {"callbacks": ["hooks.hook"]},
            "router_settings": {"num_retries": 0, "disable_cooldowns": True},
            "general_settings": {"master_key": "sk-test", "custom_auth": "hooks.authenticate"},
        }
        (directory / "hooks.py").write_text(HOOKS % cluster.endpoints[0])
        (directory / "config.yaml").write_text(json.dumps(config))
        command = str(LITELLM), "--config", str(directory / "config.yaml")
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
