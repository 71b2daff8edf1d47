"""What the choice of the format reads from a real cluster."""

import contextlib
import secrets

import pytest

from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.model import identity
from tests.integration.support.settling import eventually
from tests.integration.vllm.fake_engine import Engine, tokens


@pytest.mark.slow  # it waits for the hosts' reports
def test_blocks_on_a_host_node_tell_a_used_namespace_from_an_empty_one(shared_cluster):
    options = {"endpoints": shared_cluster.endpoints, "host": "host-0"}
    names = []
    for prompt_tokens in (700, 10):
        engine = Engine(secrets.token_hex(8), weights_revision=secrets.token_hex(8), **options)
        with contextlib.closing(engine):
            engine.serve(tokens(prompt_tokens, "prompt"))
            names.append(engine.side.client.namespace)
    settings = ConnectorSettings.parse(options)
    eventually(
        lambda: identity.may_have_kv(settings, names) == {names[0]},
        "only the first namespace has blocks",
    )
