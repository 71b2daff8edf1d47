"""Writes and checks a value in each stored format that release 0.2.0 introduced.

Each `write_*` runs with a release's code when it is pinned, and each `check_*` with today's code.
All data belongs to a tenant that was added to the running cluster. Nothing expires for a century.
"""

import asyncio
import contextlib
import datetime as dt
import json
import time
from decimal import Decimal

import numpy as np
import pytest
import redis

from kvorum.autoscaler.actuators.dry_run import DryRunActuator
from kvorum.autoscaler.forecast.forecaster import Forecaster
from kvorum.autoscaler.loop import HISTORY_POLICY, ControlLoop
from kvorum.autoscaler.settings import AutoscalerSettings
from kvorum.client import AsyncAdmin, Client, NamespacePolicy, prompts
from kvorum.client.engines.shared.keyed import KeyedStore, Value, keyed_fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.ops.pins.entries import Pin
from kvorum.client.prompts.semantic.embedder import Embedder
from kvorum.client.tuning import Tuning
from kvorum.core.errors import UnauthenticatedError
from kvorum.core.pricing import PriceList
from kvorum.node.control.cluster.state import ClusterState
from kvorum.placement.credentials import token_digest
from tests.compat.stored_state import ADMIN_TOKEN, FINGERPRINT, KEPT, TIMEOUT_S, prompt
from tests.integration.support.settling import eventually

TENANT = "added"
REVOKED_TOKEN, PREVIOUS_TOKEN, TOKEN = "r" * 16, "o" * 16, "t" * 16
CENTURY_S = 100 * 365 * 86_400
TOKENS, KV = prompt(KEPT)
PRICES = PriceList(Decimal("0.25"), 8, Decimal("0.5"), 4, Decimal("0.1"), 16)
TUNING = Tuning(eviction="lfu", warm=True)
DEMAND = [1.0, 2.5, 0.25]
STAGED = Pin([bytes(64)], external=1, staged_at=float(CENTURY_S))
TOOL_RESULT = {"status": "shipped", "items": [1, 2.5, None]}
BASE = bytes(range(256)) * 64
CHANGED = b"changed" + BASE[7:]
IMAGE = b"\x89PNG image"
FEATURES = {"vector": np.arange(4, dtype="<f2"), "labels": ["cat", ("score", 0.5)]}
LEVELS = {"embedding": CENTURY_S, "compliance": CENTURY_S}  # one level on each tier
QUESTION, PARAPHRASE = "Where is my order?", "where is my order"
KEYED = {b"small": b"value" * 100, b"two pieces": bytes(range(256)) * 33_000}
REDIS = {b"plain": b"value", b"expiring": b"later", b"chunks": bytes(range(256)) * 5_000}


def administer(cluster, operation):
    async def run():
        async with AsyncAdmin(cluster.endpoints, token=ADMIN_TOKEN, timeout_s=TIMEOUT_S) as admin:
            return await operation(admin)

    return asyncio.run(run())


@contextlib.contextmanager
def _client(cluster, token=TOKEN):
    options = {"fingerprint": FINGERPRINT, "policy": NamespacePolicy(tier="strong"), "token": token}
    with Client(cluster.endpoints, namespace="chat", **options) as client:
        client.connect(TIMEOUT_S)
        yield client


def prompt_store(cluster):
    return prompts.PromptStore(cluster.endpoints, token=TOKEN, timeout_s=TIMEOUT_S)


def write_membership(cluster):
    async def write(admin):
        await admin.credentials.add_tenant(TENANT, REVOKED_TOKEN)
        await admin.credentials.rotate(TENANT, PREVIOUS_TOKEN, overlap_s=0)
        await admin.credentials.rotate(TENANT, TOKEN)

    administer(cluster, write)


def check_tenant(cluster):
    with _client(cluster) as client:
        fetched = eventually(
            lambda: client.fetch(client.lookup(TOKENS, budget_s=TIMEOUT_S)),
            "the tenant's blocks",
            holds=lambda fetched: fetched.tokens == len(TOKENS),
        )
        assert fetched.kv.tobytes() == KV.tobytes()
    with pytest.raises(UnauthenticatedError), _client(cluster, REVOKED_TOKEN):
        pass


def check_cluster_state(directory):
    """Must run before the nodes start, because they replace a file that they cannot read."""
    state = ClusterState.load(directory / "a/state")
    assert [member.name for member in state.map.members] == ["a", "b", "c"]
    assert state.revision > 0
    (credential,) = state.credentials
    assert credential.principal == TENANT
    assert {token.sha256: token.expires_ms > 0 for token in credential.tokens} == {
        token_digest(PREVIOUS_TOKEN): True,
        token_digest(TOKEN): False,
    }


def write_usage(cluster):
    async def write(admin):
        await admin.billing.set_prices(PRICES, tenant=TENANT)
        await admin.billing.add_hot_prefix("hot", TOKENS[:16], tenant=TENANT, namespace="chat")

    with _client(cluster) as client:
        assert client.store(TOKENS, KV).stored == 2
    administer(cluster, write)
    with _client(cluster) as client:
        assert client.fetch(client.lookup(TOKENS, budget_s=TIMEOUT_S)).tokens == len(TOKENS)
    (usage,) = administer(cluster, lambda admin: admin.billing.usage(tenant=TENANT))
    (cluster.directory / "usage-day").write_text(usage.day.isoformat())


def check_usage(cluster):
    """Must run before `check_tenant`, whose fetch is billed."""

    async def check(admin):
        (usage,) = await admin.billing.usage(tenant=TENANT)
        assert usage.day == dt.date.fromisoformat((cluster.directory / "usage-day").read_text())
        assert (usage.namespace, usage.requests) == ("chat", 1)
        assert (usage.cached_tokens, usage.free_tokens) == (32, 16)
        assert (usage.list_cost, usage.cost) == (8, Decimal("1.2"))
        assert (await admin.billing.prices())[TENANT, ""] == PRICES
        (hot,) = await admin.billing.hot_prefixes()
        assert (hot.tenant, hot.namespace, hot.name, hot.tokens) == (TENANT, "chat", "hot", 16)

    administer(cluster, check)


def _contexts(pins):
    return prompts.SharedContexts(pins, prompts.ContextSettings(requests=2, idle_s=CENTURY_S))


def write_pins_and_conversations(cluster):
    with prompt_store(cluster) as store, _client(cluster) as client:
        pins = prompts.PinnedPrefixes(store, client)
        assert pins.pin("handbook", TOKENS[:16]) == 16
        with _contexts(pins) as contexts:
            for _ in range(3):
                contexts.observe(TOKENS)
            contexts.sync()
        pins.update(lambda registry: registry | {"staged": STAGED})
        assert prompts.ConversationIndex(pins, ttl_s=CENTURY_S).record("user", "chat-1", TOKENS)


def check_pins_and_conversations(cluster):
    with prompt_store(cluster) as store, _client(cluster) as client:
        pins = prompts.PinnedPrefixes(store, client)
        with _contexts(pins) as contexts:
            contexts.sync()
            match = contexts.observe(TOKENS)
        assert (match.prefix_tokens, match.cosine) == (32, pytest.approx(1))
        assert pins.names().items() >= {"handbook": 16, match.name: 32}.items()
        assert pins.read()["staged"] == STAGED
        index = prompts.ConversationIndex(pins)
        assert [(chat.id, chat.tokens) for chat in index.conversations("user")] == [("chat-1", 32)]
        # The path entry of the stored conversation protects the block that it shares with this one.
        assert index.record("other", "chat-2", TOKENS)
        assert index.delete_user("other") == 0


def _tool(store, result):
    return prompts.ToolCache(store).cached(CENTURY_S, name="order")(lambda _id, **_: result)


def semantic_cache(store):
    embedder = Embedder(lambda _: [3.0, 4.0, 0.0, 12.0], "constant")
    return prompts.SemanticCache(store, embedder, ttl_s=CENTURY_S)


def write_prompt_values(cluster):
    with prompt_store(cluster) as store:
        _tool(store, TOOL_RESULT)(7, day=dt.date(2026, 1, 1))
        values = prompts.DeltaValues(store)
        assert values.put("state", BASE, ttl_s=CENTURY_S) >= len(BASE)
        assert 0 < values.put("state", CHANGED, ttl_s=CENTURY_S) < len(BASE) // 4
        images = prompts.ImageFeatures(store, "encoder", levels=LEVELS)
        assert all(images.put(IMAGE, FEATURES, level) for level in LEVELS)
        assert semantic_cache(store).put(QUESTION, {"answer": 42}, model="model")


def check_tool_result(cluster):
    with prompt_store(cluster) as store:
        assert _tool(store, "computed again")(7, day=dt.date(2026, 1, 1)) == TOOL_RESULT


def check_prompt_values(cluster):
    with prompt_store(cluster) as store:
        values = prompts.DeltaValues(store)
        assert eventually(lambda: values.get("state"), "the delta value") == CHANGED
        images = prompts.ImageFeatures(store, "encoder", levels=LEVELS)
        for level in LEVELS:
            features = eventually(lambda level=level: images.get(IMAGE, level), f"the {level}")
            assert features["labels"] == FEATURES["labels"]
            np.testing.assert_array_equal(features["vector"], FEATURES["vector"], strict=True)
        cache = semantic_cache(store)
        for text in (QUESTION, PARAPHRASE):  # only the index leads to the paraphrase
            answer = eventually(lambda text=text: cache.lookup(text, model="model").response, text)
            assert answer == {"answer": 42}


def _keyed_store(cluster):
    (token_file := cluster.directory / "token").write_text(TOKEN)
    settings = ConnectorSettings(endpoints=tuple(cluster.endpoints), token_file=token_file)
    return contextlib.closing(KeyedStore(settings, keyed_fingerprint("model", "pages"), 256))


def write_keyed_values(cluster):
    with _keyed_store(cluster) as store:
        assert all(store.put([Value(k, [memoryview(v)], "layout") for k, v in KEYED.items()]))


def check_keyed_values(cluster):
    buffers = {key: bytearray(len(data)) for key, data in KEYED.items()}
    values = [Value(key, [memoryview(buffer)], "layout") for key, buffer in buffers.items()]
    with _keyed_store(cluster) as store:
        sizes = list(map(len, KEYED.values()))
        eventually(lambda: store.sizes(list(KEYED)), "the sizes", holds=sizes.__eq__)
        eventually(lambda: store.get(values), "the keyed values", holds=all)
    assert buffers == KEYED


def _redis(cluster):
    return redis.Redis(cluster.host, cluster.resp_port, 3, TOKEN, socket_timeout=TIMEOUT_S)


def write_resp_values(cluster):
    with _redis(cluster) as client:
        for key, data in REDIS.items():
            assert client.set(key, data, ex=CENTURY_S if key == b"expiring" else None)


def check_resp_values(cluster):
    with _redis(cluster) as client:
        for key, data in REDIS.items():
            assert eventually(lambda key=key: client.get(key), f"the key {key}") == data
        assert client.ttl(b"plain") == -1
        assert CENTURY_S / 2 < client.ttl(b"expiring") < 2 * CENTURY_S


def _control_loop(admin, fence):
    return ControlLoop(admin, DryRunActuator(), AutoscalerSettings(), "compat", fence)


def write_autoscaler(cluster):
    async def write(admin):
        fence, _ = await admin.policies.lease("compat", TIMEOUT_S)
        loop = _control_loop(admin, fence)
        await loop._restore()
        await loop.step(time.time())
        forecaster = Forecaster()
        for bucket, demand in enumerate([*DEMAND, 0.0], 1000):
            forecaster.observe(bucket * forecaster.settings.bucket_s, demand)
        await admin.policies.set(HISTORY_POLICY, forecaster.to_bytes(), fence=fence)
        await admin.tuning.set(TUNING, fence)
        await admin.edges.offload(0.25, fence=fence)
        await admin.policies.lease("compat", 0, fence=fence)

    administer(cluster, write)


def check_autoscaler(cluster):
    async def check(admin):
        loop = _control_loop(admin, 0)
        await loop._restore()
        assert loop._forecaster._history.closed.tolist() == DEMAND
        assert (loop._state.level, loop._state.shards) == (1, 1)
        assert loop._controller.state().items() >= json.loads(loop._state.controller).items()
        assert await admin.tuning.get() == TUNING
        assert await admin.edges.offloaded() == 0.25

    administer(cluster, check)


WRITERS = (
    write_membership,
    write_usage,
    write_pins_and_conversations,
    write_prompt_values,
    write_keyed_values,
    write_resp_values,
    write_autoscaler,
)
STRONG_CHECKS = (check_tenant, check_pins_and_conversations, check_tool_result)
"""The checks of what a backup holds."""
CHECKS = (
    check_usage,
    *STRONG_CHECKS,
    check_prompt_values,
    check_keyed_values,
    check_resp_values,
    check_autoscaler,
)
