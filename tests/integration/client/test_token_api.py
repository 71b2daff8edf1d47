"""Key extras, and stock gRPC clients that work from token ids, against real nodes."""

import json
import os
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import grpc
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, KeyExtras, MediaHash, NamespacePolicy, Tier
from kvorum.v1 import cache_pb2, cache_pb2_grpc, namespace_pb2, namespace_pb2_grpc
from tests.integration.edge.test_edges import TOKENS
from tests.integration.hosts.fleet import is_restored, new_fleet, prompt_of
from tests.integration.support.prompts import store
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, TENSORS, draw_bytes, draw_tokens

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[3] / "examples" / "nodejs"
CONTEXT = {"protocol_version": 1}


@pytest.fixture(scope="module")
def single():
    with LocalCluster(LocalSettings(zones=1, memory_bytes=32 << 20)) as cluster:
        yield cluster.endpoints


@pytest.fixture(scope="module")
def sharded():
    with LocalCluster(LocalSettings(shards=2, memory_bytes=64 << 20, drain_s=1)) as cluster:
        yield cluster.endpoints


def connected(endpoints, namespace, fingerprint=OPAQUE, **options):
    client = Client(endpoints, namespace=namespace, fingerprint=fingerprint, **options)
    client.connect(30)
    return client


def read(client, tokens, extras=None):
    return b"".join(client.fetch(client.lookup(tokens, extras=extras, budget_s=30)).blocks)


def test_a_node_computes_the_same_keys_as_the_client(single):
    tokens = draw_tokens(5000, 1)
    with connected(single, "keys") as client, grpc.insecure_channel(single[0]) as channel:
        request = namespace_pb2.GetNamespaceRequest(context=CONTEXT, name="keys")
        found = namespace_pb2_grpc.NamespaceServiceStub(channel).GetNamespace(request).namespace
        assert found.fingerprint_digest == OPAQUE.digest()
        namespace = {"name": "keys", "fingerprint_digest": found.fingerprint_digest}

        def lookup(**fields):
            request = cache_pb2.LookupRequest(
                context=CONTEXT, namespace=namespace, describe=True, **fields
            )
            return cache_pb2_grpc.CacheServiceStub(channel).Lookup(request)

        image = {"offset": 40, "length": 9, "digest": b"cat"}
        message = {"cache_salt": b"s", "adapter": b"a", "media": [image]}
        for sent, extras in (None, None), (message, KeyExtras("s", "a", [MediaHash(**image)])):
            response = lookup(token_ids=tokens, extras=sent)
            assert response.extras_applied == bool(sent)
            keys = [stat.key for stat in client.stat(tokens, extras=extras)]
            assert [state.block.key for state in response.blocks] == keys
        assert not lookup(token_ids=[1]).blocks
        with pytest.raises(grpc.RpcError, match="precomputed keys"):
            lookup(keys=keys, extras=message)
        with pytest.raises(grpc.RpcError, match="cache_salt is empty"):
            lookup(token_ids=tokens, extras={"cache_salt": b""})


@pytest.fixture(scope="module")
def node_modules(tmp_path_factory):
    if not (shutil.which("node") and shutil.which("npm")):
        pytest.skip("needs Node.js and npm")
    directory = tmp_path_factory.mktemp("nodejs")
    shutil.copy(EXAMPLE / "package.json", directory)
    command = ["npm", "install", "--no-audit", "--no-fund", "--ignore-scripts"]
    subprocess.run(command, cwd=directory, check=True, timeout=100)
    return directory / "node_modules"


@pytest.mark.parametrize(
    ("nodes", "tier", "blocks", "head_size"),
    [
        pytest.param("sharded", Tier.EVENTUAL, 16, 1, marks=pytest.mark.smoke),
        ("sharded", Tier.EVENTUAL, 128, 1),
        ("sharded", Tier.STRONG, 32, 1),
        ("single", Tier.EVENTUAL, 2, 80),
    ],
)
@pytest.mark.release
def test_the_nodejs_example_exchanges_kv_with_python(
    node_modules, request, nodes, tier, blocks, head_size
):
    endpoints, name = request.getfixturevalue(nodes), f"js-{tier.name.lower()}-{blocks}"
    directory = request.getfixturevalue("tmp_path")
    tokens = draw_tokens(1024 * blocks + 5, 2)
    data = [draw_bytes(32768 * head_size, index) for index in range(blocks)]
    (directory / "tokens").write_text(json.dumps(tokens))

    def example(verb, *salt):
        command = ["node", EXAMPLE / "kv.js", verb, endpoints[0], name, "tokens", "kv", *salt]
        env = os.environ | {"NODE_PATH": str(node_modules)}
        subprocess.run(command, cwd=directory, env=env, check=True, timeout=100)
        return (directory / "kv").read_bytes()

    fingerprint = replace(TENSORS, block_tokens=1024, head_size=head_size)
    with connected(endpoints, name, fingerprint, policy=NamespacePolicy(tier=tier)) as client:
        assert client.store(tokens, data).stored == blocks
        assert example("get", "salt") == b""
        assert example("get") == b"".join(data)
        example("put", "salt")
        assert example("get", "salt") == b"".join(data)
        assert read(client, tokens, "salt") == b"".join(data)


@pytest.mark.release
def test_the_nodejs_example_exchanges_kv_with_an_engine_on_a_host_node(node_modules, tmp_path):
    first, second = prompt_of(40, 1), prompt_of(40, 2)
    (tmp_path / "token").write_text(TOKENS["alpha"])
    with new_fleet(tmp_path, hosts=1) as fleet, fleet.engines(0) as (engine,):
        env = os.environ | {"NODE_PATH": str(node_modules), "KVORUM_TOKEN_FILE": "token"}
        env |= {f"KVORUM_TLS_{name.upper()}": str(path) for name, path in fleet.tls_files.items()}

        def example(verb, prompt):
            (tmp_path / "tokens").write_text(json.dumps(prompt.tokens))
            target = fleet.cluster.endpoints[0], engine.namespace
            command = ["node", EXAMPLE / "kv.js", verb, *target, "tokens", "kv"]
            return subprocess.check_output(command, cwd=tmp_path, env=env, timeout=100, text=True)

        store(engine, first)
        eventually(lambda: example("get", first) == "get: 40 of 40 blocks\n")
        example("put", second)
        eventually(lambda: is_restored(engine, replace(second, kv=first.kv)))
