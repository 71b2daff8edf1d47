"""Concurrent small strong calls share messages, and each keeps its own result, error and limits."""

import asyncio
import itertools
import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import grpc
import grpc.aio
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncClient, AsyncNamedValues, ClientSettings, NamespacePolicy
from kvorum.client.history.check import check
from kvorum.client.history.files import read_histories
from kvorum.core.checksum import crc32c
from kvorum.core.errors import (
    DrainingError,
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    ProtocolVersionError,
    QuotaError,
    TooLargeError,
    UnauthenticatedError,
)
from kvorum.node.member import grpc_server
from kvorum.node.member.strong.named_values import NamedValueStore
from kvorum.v1 import batch_pb2, batch_pb2_grpc, named_pb2, status
from kvorum.v1.batching import CALL_BYTES_MAX, CALLS_MAX
from kvorum.wire import batch as batch_module
from kvorum.wire.batch import BatchChannel
from tests.integration.node.rig import local_file, running
from tests.integration.strong.test_real_nodes import client_of
from tests.integration.support.settling import eventually_async
from tests.integration.support.values import OPAQUE
from tests.integration.support.wire import request_context

pytestmark = pytest.mark.slow

TIMEOUT_S = 60.0
PUT = "/kvorum.v1.NamedService/PutNamed"
GET = "/kvorum.v1.NamedService/GetNamed"
PROPOSE = "/kvorum.v1.GroupService/Propose"


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(LocalSettings(memory_bytes=32 << 20, drain_s=0.0)) as started:
        yield started


@pytest.fixture(autouse=True)
def _reopen_at_once(monkeypatch):
    monkeypatch.setattr(batch_module, "_REOPEN_S", 0.1)


@asynccontextmanager
async def connected(endpoints, zone="a", namespace="strong", quota_bytes=0, **settings):
    async with AsyncClient(
        endpoints,
        namespace=namespace,
        fingerprint=OPAQUE,
        zone=zone,
        policy=NamespacePolicy(tier="strong", quota_bytes=quota_bytes),
        settings=ClientSettings(call_deadline_s=TIMEOUT_S, **settings),
    ) as client:
        await client.connect(TIMEOUT_S)
        yield client


async def batching(client, zone="a"):
    """Return the client's named values, once its calls to its own zone go into a batch."""
    values, driver = AsyncNamedValues(client), client.use()
    await eventually_async(lambda: values.put("first", b""), tolerate=KvorumError)
    (member,) = [one for one in driver.meta.map.members if one.zone == zone]
    batches = driver.rpc.link(member).batches
    await eventually_async(lambda: batches.stream_for(PUT, driver.rpc.metadata))
    return values


async def counted(client, name):
    return {node.info.zone: node.counters[name] for node in await client.status()}


def put_request(name, value=b"v"):
    opening = named_pb2.PutNamedOpen(
        context=request_context(),
        ref=named_pb2.NamedRef(namespace="strong", name=name),
        size_bytes=len(value),
        crc32c=crc32c(value),
    )
    return named_pb2.PutNamedRequest(open=opening, data=value).SerializeToString()


async def error_of(call):
    with pytest.raises(grpc.aio.AioRpcError) as failed:
        await call
    return status.from_rpc_error(failed.value, "node")


@pytest.mark.parametrize("zone", "abc")
async def test_concurrent_calls_share_messages_and_keep_their_results(cluster, zone):
    # A node that waits for a CPU longer than `hedge_max_s` would lose calls to the other zones.
    async with connected(cluster.endpoints, zone, hedge_max_s=10.0) as client:
        values, names = await batching(client, zone), [f"{zone}/{at}" for at in range(100)]
        calls, batches = await counted(client, "batched_calls"), await counted(client, "batches")
        puts = await asyncio.gather(*(values.put(name, name.encode()) for name in names))
        found = await asyncio.gather(*map(values.get, names))
        assert [(one.value, one.version) for one in found] == [
            (name.encode(), put.version) for name, put in zip(names, puts, strict=True)
        ]
        rivals = await asyncio.gather(
            *(values.put(names[0], b"x", if_version=puts[0].version) for _ in names)
        )
        assert sum(one.applied for one in rivals) == 1
        assert all(one.applied for one in await asyncio.gather(*map(values.delete, names)))
        call_count = (await counted(client, "batched_calls"))[zone] - calls[zone]
        assert call_count >= 400
        # They also show the hang detector that a node which misses a ping is only busy.
        assert client.use().health.of(f"kvorum-{zone}-0").responses >= 400
        assert (await counted(client, "batches"))[zone] - batches[zone] < call_count / 4


async def test_small_stores_beyond_the_limit_on_puts_are_staged_in_batches(cluster):
    async with connected(cluster.endpoints) as client:
        await batching(client)
        prompts = [[1_000 + at] * OPAQUE.block_tokens for at in range(100)]
        blocks = [secrets.token_bytes(4_000) for _ in prompts]

        async def staged_in_batches():
            before = await counted(client, "batched_calls")
            results = await asyncio.gather(
                *(
                    client.store(tokens, [block], overwrite=True, deadline_s=TIMEOUT_S)
                    for tokens, block in zip(prompts, blocks, strict=True)
                )
            )
            assert all(one.stored == 1 and len(one.zones) >= 2 for one in results)
            after = await counted(client, "batched_calls")
            return all(after[zone] - before[zone] >= len(prompts) for zone in "abc")

        await eventually_async(staged_in_batches, deadline_s=TIMEOUT_S)
        assert (await counted(client, "refused_puts"))["a"] == 0
        for tokens, block in list(zip(prompts, blocks, strict=True))[::10]:
            fetched = await client.fetch(await client.lookup(tokens, budget_s=TIMEOUT_S))
            assert [bytes(one) for one in fetched.blocks] == [block]


def test_only_concurrent_stores_of_the_blocking_client_use_the_batch(cluster):
    def store(number):
        tokens = [2_000 + number] * OPAQUE.block_tokens
        assert client.store(tokens, [b"block"], overwrite=True, deadline_s=TIMEOUT_S).stored

    def bytes_over_grpc():
        return client.stats.stored_bytes_by_transport.get("grpc", 0)

    with client_of(cluster, "a", call_deadline_s=TIMEOUT_S) as client:
        client.run(batching(client.core))
        for number in range(5):
            store(number)
        assert not bytes_over_grpc()
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(store, range(40)))
        assert bytes_over_grpc()


async def test_a_large_value_is_read_in_pieces_beside_small_calls(cluster):
    async with connected(cluster.endpoints) as client:
        values, large = await batching(client), secrets.token_bytes(9 << 20)
        await values.put("large", large)
        found, *_ = await asyncio.gather(values.get("large"), values.put("small", b"1"))
        assert found.value == large


async def test_a_quota_refuses_only_the_calls_that_exceed_it(cluster):
    async with connected(cluster.endpoints, namespace="quota", quota_bytes=10_500) as client:
        values = await batching(client)
        puts = (values.put(f"{at:02}", bytes(1_000)) for at in range(20))
        results = await asyncio.gather(*puts, return_exceptions=True)
        assert sum(isinstance(one, QuotaError) for one in results) == 10
        assert len(await values.list()) == 1 + 10


async def test_a_bad_call_fails_alone(cluster):
    async with (
        connected(cluster.endpoints) as client,
        grpc.aio.insecure_channel(cluster.endpoints[0]) as channel,
    ):
        await batching(client)
        await channel.channel_ready()
        batches = BatchChannel(channel)
        stream = await eventually_async(lambda: batches.stream_for(PUT, ()))
        bad = [
            (ProtocolVersionError, "/kvorum.v1.NamedService/WatchNamed", [b""]),
            (InvalidArgumentError, PUT, [b"\xff"]),
            (InvalidArgumentError, GET, [b"\xff"]),
            (InvalidArgumentError, GET, []),
            (InvalidArgumentError, GET, [b"", b""]),
            (TooLargeError, PUT, [put_request("huge", bytes(CALL_BYTES_MAX))]),
            (KvorumError, PROPOSE, [b""]),
        ]
        good, *errors = await asyncio.gather(
            stream.call(PUT, [put_request("good")], TIMEOUT_S),
            *(error_of(stream.call(method, requests, TIMEOUT_S)) for _, method, requests in bad),
        )
        assert named_pb2.PutNamedResponse.FromString(good[0]).applied
        for error, (kind, _, _) in zip(errors, bad, strict=True):
            assert isinstance(error, kind), error
        assert errors[-1].field == "authorization"
        await batches.close()


async def test_a_stream_needs_a_valid_token_and_bounded_messages(cluster):
    async with grpc.aio.insecure_channel(cluster.endpoints[0]) as channel:
        stub = batch_pb2_grpc.BatchServiceStub(channel)
        stream = stub.Batch(metadata=(("authorization", "Bearer wrong"),))
        assert isinstance(await error_of(stream.read()), UnauthenticatedError)
        stream = stub.Batch()
        assert PUT in (await stream.read()).methods
        await stream.write(batch_pb2.BatchRequest(calls=[batch_pb2.BatchCall()] * (CALLS_MAX + 1)))
        assert isinstance(await error_of(stream.read()), TooLargeError)


@pytest.fixture
def held(monkeypatch):
    """Makes the puts of names that start with "held" wait in this process's nodes."""
    release, waiting, put = asyncio.Event(), set(), NamedValueStore.put

    async def hold(store, name, *arguments):
        if name.name.startswith("held"):
            waiting.add(name.name)
            try:
                await release.wait()
            finally:
                waiting.remove(name.name)
        return await put(store, name, *arguments)

    monkeypatch.setattr(NamedValueStore, "put", hold)
    return release, waiting


@asynccontextmanager
async def one_node(**settings):
    """Yield a node in this process, and a batch stream to it."""
    file = local_file()
    address = file.map.members[0].address
    async with (
        running(file, **settings) as (node,),
        connected([address]) as client,
        grpc.aio.insecure_channel(address) as channel,
    ):
        await batching(client)
        await channel.channel_ready()
        batches = BatchChannel(channel)
        try:
            yield node, await eventually_async(lambda: batches.stream_for(PUT, ()))
        finally:
            await batches.close()


async def test_each_call_has_its_own_deadline_and_admission(held):
    release, waiting = held
    limits = dict.fromkeys(("concurrent_calls_max", "concurrent_gets_max"), 8)
    async with one_node(**limits, concurrent_puts_max=8) as (node, stream):
        slow = asyncio.ensure_future(stream.call(PUT, [put_request("held")], TIMEOUT_S))
        late = await error_of(stream.call(PUT, [put_request("held late")], 0.2))
        assert late.code.name == "DEADLINE"
        assert await stream.call(PUT, [put_request("quick")], TIMEOUT_S)
        await eventually_async(lambda: waiting == {"held"})
        more = [
            asyncio.ensure_future(stream.call(PUT, [put_request(f"held {at}")], TIMEOUT_S))
            for at in range(10)
        ]
        assert isinstance(await error_of(more.pop()), OverloadedError)
        release.set()
        results = await asyncio.gather(slow, *more, return_exceptions=True)
        assert 2 <= sum(isinstance(one, list) for one in results) <= 8
        await eventually_async(lambda: not node._admission.calls.active)


async def test_a_broken_stream_cancels_its_calls(held):
    _, waiting = held
    async with one_node() as (node, stream):
        call = asyncio.ensure_future(stream.call(PUT, [put_request("held")], TIMEOUT_S))
        await eventually_async(lambda: waiting)
        stream.task.cancel()
        await asyncio.wait((call,))
        assert call.cancelled()
        await eventually_async(lambda: not waiting and not node._admission.calls.active)


async def test_a_stopping_node_answers_the_calls_that_it_started(held, monkeypatch):
    """The stream's final error means "not started", so a started call must not get it."""
    release, waiting = held
    services, make = [], grpc_server.BatchService

    def recorded(*arguments):
        services.append(make(*arguments))
        return services[-1]

    monkeypatch.setattr(grpc_server, "BatchService", recorded)
    async with one_node() as (_, stream):
        started = asyncio.ensure_future(stream.call(PUT, [put_request("held")], TIMEOUT_S))
        await eventually_async(lambda: waiting)
        services[0].end()
        unstarted = asyncio.ensure_future(stream.call(PUT, [put_request("late")], TIMEOUT_S))
        release.set()
        assert named_pb2.PutNamedResponse.FromString((await started)[0]).applied
        assert isinstance(await error_of(unstarted), DrainingError)


async def test_a_node_without_the_service_gets_one_rpc_per_call(monkeypatch):
    monkeypatch.setattr(batch_pb2_grpc, "add_BatchServiceServicer_to_server", lambda *_: None)
    file = local_file()
    async with running(file), connected([file.map.members[0].address]) as client:
        values = AsyncNamedValues(client)
        await eventually_async(lambda: values.put("first", b""), tolerate=KvorumError)
        for _ in range(5):
            assert all(await asyncio.gather(*(values.put(str(at), b"v") for at in range(10))))
            assert (await client.store([1] * OPAQUE.block_tokens, [b"v"], overwrite=True)).stored
        assert await counted(client, "batched_calls") == {"a": 0}


async def test_batched_calls_stay_linearizable_when_their_nodes_are_killed(tmp_path):
    settings = LocalSettings(memory_bytes=32 << 20, directory=tmp_path / "nodes", drain_s=0.0)
    histories = [tmp_path / f"{zone}.jsonl" for zone in "abc"]
    done, stop = [], asyncio.Event()

    async def work(values, number):
        for turn in itertools.count(number):
            name, value = f"key {turn % 8}", secrets.token_bytes(8)
            if stop.is_set():
                return
            try:
                found = await values.get(name)
                if found is not None and turn % 5 == 0:
                    await values.delete(name, if_version=found.version)
                elif found is not None and turn % 2:
                    await values.put(name, value, if_version=found.version)
                else:
                    await values.put(name, value)
            except KvorumError:
                continue
            done.append(name)

    async def run_client(zone, history):
        async with connected(started.endpoints, zone, history=history) as client:
            values = await batching(client, zone)
            await asyncio.gather(*(work(values, number) for number in range(6)))

    async def progress():
        target = len(done) + 150
        await eventually_async(lambda: len(done) > target, deadline_s=3 * TIMEOUT_S)

    with LocalCluster(settings) as started:
        clients = asyncio.gather(*map(run_client, "abc", histories))
        try:
            for member in started.members:  # one of them leads
                await progress()
                await asyncio.to_thread(started.kill, member.name)
                await progress()
                await asyncio.to_thread(started.restart, member.name)
        finally:
            stop.set()
            await clients
    report = check(read_histories(histories).by_key)
    assert report.operations > 1_000
    assert not report.violations
    assert not report.gave_up
