"""The flag needs no module path in any process of vLLM, and the plug-in loads nothing."""

import os
import subprocess
import sys

import pytest

from tests.engines.vllm.families import LENGTH, Stored, TinyServer, compute
from tests.engines.vllm.models import save_family, tokens
from tests.engines.vllm.server import kvorum_config, plugin_config
from tests.engines.vllm.test_multi_connector import multi

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PROGRAM = """
import importlib, sys

importlib.import_module(sys.argv[1])
from vllm.plugins import load_general_plugins

before = set(sys.modules)
load_general_plugins()
print(*sorted(sys.modules.keys() - before))
"""


@pytest.mark.parametrize(
    "module", ["vllm.entrypoints.cli.serve", "vllm.entrypoints.llm", "vllm.v1.engine.core"]
)
def test_the_plugin_imports_nothing_that_vllm_has_not_loaded(module):
    output = subprocess.check_output(
        [sys.executable, "-c", PROGRAM, module],
        env=os.environ | {"VLLM_PLUGINS": "kvorum"},
        text=True,
    )
    assert output.splitlines()[-1] == "kvorum kvorum.system kvorum.system.vllm_plugin"


@pytest.mark.parametrize(
    ("kind", "config", "environment"),
    [
        pytest.param("llama", plugin_config, {"VLLM_PLUGINS": "kvorum"}, id="blocks"),
        pytest.param(
            "gemma3_text",
            lambda **options: multi(plugin_config(**options)),
            {},
            id="rows in a MultiConnector",
        ),
        pytest.param("llama", kvorum_config, {"VLLM_PLUGINS": ""}, id="module path, no plug-in"),
    ],
)
def test_a_server_restores_a_prompt(cluster, tmp_path, kind, config, environment):
    """The API server, the engine core and the worker each resolve the name in their own process."""
    model, options = save_family(tmp_path, kind, seed=90), {"endpoints": cluster.endpoints[0]}
    prompt = tokens(LENGTH, tmp_path.name)
    transfer = config(**options, break_even=False)
    with TinyServer(model, kind, transfer, environment=environment) as server:
        server.generate(tokens(10, "first step"))  # in a MultiConnector, Kvorum connects in it
        stored = Stored(server, options)
        with stored.client:
            (cold,) = compute(server, stored, [prompt])
        server.reset_prefix_cache()
        warm = server.generate(prompt)
    assert warm.cached_tokens == stored.cacheable
    assert warm.equals(cold)
