"""What a client bills, through a real cluster."""

import asyncio
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from decimal import Decimal

import grpc
import pytest

from kvorum.client import AsyncClient, Client, ClientSettings, NamespacePolicy
from kvorum.client.cluster import usage_meter as meter
from kvorum.client.transport.rpc import RpcClient
from kvorum.core.errors import DeadlineError, UnavailableError
from kvorum.v1 import usage_pb2
from tests.integration.support.clusters import map_of
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, store
from tests.integration.support.settling import eventually
from tests.integration.support.usage import admin_token, billed, flush, report, with_admin
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

PROMPT = Prompt.draw(128, 1)  # 2,048 tokens
ONCE = (1, 2048, 0, Decimal("793.6"))


def opened(cluster, namespace, prompt=PROMPT, fingerprint=TENSORS, **options):
    client = Client(cluster.endpoints, namespace=namespace, fingerprint=fingerprint, **options)
    client.connect(TIMEOUT_S)
    store(client, prompt)
    return client


def find(client, prompt=PROMPT):
    return eventually(
        lambda: client.lookup(prompt.tokens, budget_s=TIMEOUT_S),
        "a full hit",
        holds=lambda hit: hit.tokens == len(prompt.tokens),
    )


def window(hit, begin, end):
    return replace(hit, tokens=(end - begin) * 16, blocks=hit.blocks[begin:end], located=None)


@pytest.mark.parametrize(
    ("transport", "tier"), [("auto", "eventual"), ("grpc", "eventual"), ("tcp", "strong")]
)
@pytest.mark.smoke
def test_a_lookup_is_billed_once_however_it_is_read(cluster, namespace, transport, tier):
    options = {
        "settings": ClientSettings(transport=transport),
        "policy": NamespacePolicy(tier=tier),
    }
    with opened(cluster, namespace, **options) as client:
        find(client)  # never fetched
        retried, by_layers, viewed = find(client), find(client), find(client)
        for _ in range(2):
            assert client.fetch(retried).tokens == 2048
        for layers in ((0, 1), (1, 2)):
            assert client.fetch(by_layers, layers=layers).tokens == 2048
        with client.view(viewed) as view:
            assert view.tokens == 2048
    assert billed(cluster, namespace) == tuple(3 * one for one in ONCE)


def test_overlapping_windows_in_any_order_are_one_request(cluster, namespace):
    with opened(cluster, namespace) as client:
        hit = find(client)
        for begin, end in ((70, 100), (0, 10), (5, 80), (90, 128)):
            assert client.fetch(window(hit, begin, end))
    assert billed(cluster, namespace) == ONCE


def test_only_delivered_blocks_are_billed(cluster, namespace):
    with opened(cluster, namespace, settings=ClientSettings(transport="tcp")) as client:
        hit = find(client)
        missing = [block._replace(key=bytes(64)) for block in hit.blocks]
        assert not client.fetch(replace(find(client), blocks=tuple(missing)))
        assert client.fetch(replace(hit, blocks=(*hit.blocks[:64], *missing[64:]))).tokens == 1024
        flush(client)
        assert billed(cluster, namespace) == (1, 1024, 0, 512)
        assert client.fetch(hit).tokens == 2048
    assert billed(cluster, namespace) == ONCE


def test_two_ranks_count_once(cluster, namespace):
    fingerprint = replace(TENSORS, tp_size=2)
    prompt = Prompt.draw(128, 2, fingerprint=fingerprint)
    options = {"fingerprint": fingerprint, "writer": "engine", "zone": "a"}
    with (
        opened(cluster, namespace, prompt, part=0, **options) as first,
        opened(cluster, namespace, prompt, part=1, **options) as second,
    ):
        shared = pickle.dumps(find(second, prompt))
        for rank in (first, second):
            assert rank.fetch(pickle.loads(shared)).tokens == 2048  # noqa: S301  # our own
            assert rank.fetch(find(rank, prompt)).tokens == 2048
    assert billed(cluster, namespace) == tuple(2 * one for one in ONCE)


def test_an_open_async_client_reports_by_itself(cluster, namespace, monkeypatch):
    monkeypatch.setattr(meter, "REPORT_INTERVAL_S", 0.02)
    opened(cluster, namespace, zone="a").close()

    async def serve():
        options = {"namespace": namespace, "fingerprint": TENSORS, "zone": "a"}
        async with AsyncClient(cluster.endpoints, **options) as client:
            await client.connect(TIMEOUT_S)
            for count in (1, 2):
                await client.view(await client.lookup(PROMPT.tokens, budget_s=TIMEOUT_S))
                check = lambda count=count: billed(cluster, namespace)[1] == 2048 * count  # noqa: E731
                await asyncio.to_thread(eventually, check, "the report")

    asyncio.run(serve())


def test_lost_responses_count_once(cluster, namespace, monkeypatch):
    send, lost = RpcClient.unary_untracked, []

    async def lose_responses(rpc, node, method, request, *args, **kwargs):
        response = await send(rpc, node, method, request, *args, **kwargs)
        if isinstance(request, usage_pb2.ReportUsageRequest) and len(lost) < 4:
            lost.append(node)
            raise DeadlineError("the response was lost")
        return response

    monkeypatch.setattr(RpcClient, "unary_untracked", lose_responses)
    with opened(cluster, namespace) as client:
        client.fetch(find(client))
        assert not client.run(client.core.operations.usage._try_report())
        client.fetch(find(client))
    assert len(set(lost)) > 1
    assert billed(cluster, namespace) == tuple(2 * one for one in ONCE)


def test_an_outage_keeps_a_bounded_amount_of_usage(cluster, namespace, monkeypatch, caplog):
    async def unreachable(*_, **__):
        raise UnavailableError("no route")

    monkeypatch.setattr(meter, "HELD_BLOCKS_MAX", 0)
    monkeypatch.setattr(meter, "SPANS_MAX", 2)
    with opened(cluster, namespace) as client:
        flush(client)
        hits = [window(find(client), 0, blocks) for blocks in (1, 2, 3, 1)]
        with monkeypatch.context() as patch:
            patch.setattr(meter.UsageMeter, "_call", unreachable)
            for hit in hits:
                client.fetch(hit)
            assert not client.core.operations.usage._deliveries
    assert billed(cluster, namespace)[:2] == (3, 64)
    assert "usage dropped" in caplog.text


def test_the_hot_pool_applies_at_once_and_to_any_part_of_a_prefix(cluster, namespace):
    def change(work):
        return with_admin(cluster.endpoints, admin_token(cluster), lambda a: work(a.billing))

    scope = {"tenant": "default", "namespace": namespace}
    branch = Prompt(PROMPT.tokens[:512] + Prompt.draw(96, 3).tokens, PROMPT.kv)
    with opened(cluster, namespace) as client:
        store(client, branch)
        flush(client)
        added = change(lambda b: b.add_hot_prefix("law", PROMPT.tokens[:1030], **scope))
        assert added.tokens == 1024
        client.fetch(find(client))
        client.fetch(find(client, branch))
        flush(client)
        first = (2, 4096, 1536, Decimal("281.6") + Decimal("537.6"))
        assert billed(cluster, namespace) == first
        assert change(lambda b: b.remove_hot_prefix("law", **scope))
        client.fetch(find(client))
    assert billed(cluster, namespace) == tuple(map(sum, zip(first, ONCE, strict=True)))


def test_usage_outlives_its_namespace(cluster, namespace):
    with opened(cluster, namespace) as client:
        client.fetch(find(client))
        assert with_admin(cluster.endpoints, None, lambda admin: admin.delete(namespace))
    assert billed(cluster, namespace) == ONCE


def test_a_program_that_never_closes_its_client_reports_at_exit(cluster, namespace):
    opened(cluster, namespace, zone="a").close()
    program = f"""
from tests.integration.billing.test_metering import *
meter.CLOSE_S = 4.5
client = Client({cluster.endpoints}, namespace={namespace!r}, fingerprint=TENSORS)
assert load(client, PROMPT.tokens).tokens == 2048
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert not done.stderr, done.stderr.decode()
    assert billed(cluster, namespace) == ONCE


def test_a_client_can_opt_out(cluster, namespace):
    with opened(cluster, namespace, settings=ClientSettings(report_usage=False)) as client:
        assert load(client, PROMPT.tokens)
    assert billed(cluster, namespace) == (0, 0, 0, 0)


def test_concurrent_duplicates_at_every_node_count_once(cluster, namespace):
    def send(number):
        reporter = namespace.encode().ljust(15) + bytes([number // 3])
        report(cluster.endpoints[number % 3], namespace, [{"tokens": 2048}], reporter=reporter)

    with ThreadPoolExecutor(30) as pool:
        list(pool.map(send, range(30)))
    assert billed(cluster, namespace) == tuple(10 * one for one in ONCE)


@pytest.mark.parametrize(
    "arguments",
    [
        {"spans": []},
        {"spans": [{"tokens": 0}]},
        {"spans": [{"tokens": 1, "free_tokens": 2}]},
        {"spans": [{"tokens": 2, "first_token": 2**20 - 1}]},
        {"spans": [{"tokens": 1, "count": 2**20 + 1}]},
        {"spans": [{"tokens": 1}] * 1025},
        {"reporter": b"short"},
        {"sequence": 0},
        {"namespace": "=1+1"},
    ],
)
def test_invalid_reports_are_refused(cluster, namespace, arguments):
    address = map_of(cluster).members[0].address
    with pytest.raises(grpc.RpcError) as raised:
        report(address, **{"namespace": namespace, "spans": [{"tokens": 1}]} | arguments)
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
