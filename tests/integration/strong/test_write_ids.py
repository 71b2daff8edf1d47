"""A client resolves a write whose response is lost, and the write is applied exactly once."""

import itertools
import secrets
from contextlib import closing

import grpc
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientSettings, NamedValues, NamespacePolicy
from kvorum.client.ops import store as store_module
from kvorum.client.transport.bulk.strong_put import StrongPut
from kvorum.core.checksum import crc32c
from kvorum.core.errors import OutcomeUnknownError
from kvorum.v1 import cache_pb2, cache_pb2_grpc, common_pb2, named_pb2, named_pb2_grpc
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS
from tests.integration.support.wire import request_context

pytestmark = pytest.mark.slow

_SEEDS = itertools.count()


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(LocalSettings(memory_bytes=32 << 20)) as running:
        yield running


def connect(cluster, transport="auto"):
    client = Client(
        cluster.endpoints,
        namespace="strong",
        fingerprint=TENSORS,
        zone="a",
        policy=NamespacePolicy(tier="strong"),
        settings=ClientSettings(transport=transport),
    )
    client.connect(TIMEOUT_S)
    return client


@pytest.mark.parametrize("transport", ["auto", "tcp", "grpc"])
@pytest.mark.parametrize("blocks", [3, 600])
def test_a_store_whose_response_is_lost_returns_its_own_results(
    cluster, monkeypatch, transport, blocks
):
    prompt, run, put = Prompt.draw(blocks, next(_SEEDS)), StrongPut.run, store_module.put_grpc

    def lose_bulk(*arguments):
        if run(*arguments) is not None:
            raise OutcomeUnknownError("lost")

    async def lose_grpc(*arguments, **options):
        await put(*arguments, **options)
        raise OutcomeUnknownError("lost")

    with connect(cluster, transport) as client:
        store(
            client,
            Prompt(
                prompt.tokens[: TENSORS.block_tokens], prompt.kv[:, :, :, : TENSORS.block_tokens]
            ),
        )
        monkeypatch.setattr(StrongPut, "run", lose_bulk)
        monkeypatch.setattr(store_module, "put_grpc", lose_grpc)
        result = client.store(prompt.tokens, prompt.kv, overwrite=True)
        assert {block.outcome.name for block in result.blocks} == {"STORED"}
        stats = client.stat(prompt.tokens)
        assert [block.version for block in result.blocks] == [one.version for one in stats]
        assert same_kv(load(client, prompt.tokens), prompt)


def test_results_keep_their_positions_if_the_coordinator_skips_a_block(cluster, monkeypatch):
    prompt, run = Prompt.draw(3, next(_SEEDS)), StrongPut.run

    def lose_once(*arguments):
        monkeypatch.undo()
        run(*arguments)
        raise OutcomeUnknownError("lost")

    with connect(cluster) as client:
        size = TENSORS.block_tokens
        store(client, Prompt(prompt.tokens[:size], prompt.kv[:, :, :, :size]))
        monkeypatch.setattr(StrongPut, "run", lose_once)
        outcomes = [block.outcome.name for block in store(client, prompt).blocks]
        assert outcomes == ["ALREADY_STORED", "STORED", "STORED"]


@pytest.mark.parametrize("write", ["store", "delete", "put", "delete_named"])
def test_a_write_to_a_paused_node_is_applied_once_at_another(cluster, write):
    prompt, name = Prompt.draw(1, next(_SEEDS)), f"paused-{write}"
    with connect(cluster) as client:
        values = NamedValues(client)
        store(client, prompt)
        version = values.put(name, b"first").version
        cluster.pause("kvorum-a-0")
        try:
            assert {
                "store": lambda: store(client, prompt.other_kv(1), overwrite=True),
                "delete": lambda: client.delete(prompt.tokens),
                "put": lambda: values.put(name, b"second", if_version=version).applied,
                "delete_named": lambda: values.delete(name, if_version=version).applied,
            }[write]()
            store(client, prompt, overwrite=True)
            values.put(name, b"last")
        finally:
            cluster.resume("kvorum-a-0")
        eventually(
            lambda: all(one.counters.get("ready") for one in client.status()), "all are ready"
        )
        assert same_kv(load(client, prompt.tokens), prompt)
        assert values.get(name).value == b"last"


def test_resolving_returns_the_result_or_cancels_the_write(cluster):
    def put(write_id, value):
        opening = named_pb2.PutNamedOpen(
            context=request_context(),
            ref=named_pb2.NamedRef(namespace="strong", name="raw"),
            size_bytes=len(value),
            crc32c=crc32c(value),
            write_id=write_id,
        )
        request = named_pb2.PutNamedRequest(open=opening, data=value)
        return named_pb2_grpc.NamedServiceStub(first).PutNamed(iter([request]), TIMEOUT_S)

    def resolve(write_id):
        namespace = common_pb2.NamespaceRef(name="strong", fingerprint_digest=TENSORS.digest())
        request = cache_pb2.ResolveWriteRequest(
            context=request_context(), namespace=namespace, write_id=write_id, named=True
        )
        return cache_pb2_grpc.CacheServiceStub(second).ResolveWrite(request, TIMEOUT_S).results

    first, second = map(grpc.insecure_channel, cluster.endpoints[:2])
    applied, cancelled = (f"write:{secrets.token_hex(16)}:1:1" for _ in range(2))
    with connect(cluster) as client, closing(first), closing(second):
        version = put(applied, b"applied").version
        assert [one.version for one in resolve(applied)] == [version]
        assert not resolve(cancelled)
        with pytest.raises(grpc.RpcError, match="cancelled the write"):
            put(cancelled, b"late")
        assert NamedValues(client).get("raw").value == b"applied"
        for invalid in ("", "write:x:1:1", applied.replace(":1:1", ":1:2")):
            with pytest.raises(grpc.RpcError, match="invalid write ID"):
                resolve(invalid)
