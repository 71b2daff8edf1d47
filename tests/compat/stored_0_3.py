"""Writes and checks a value in each stored format that release 0.3.0 introduced or extended.

They run after those of `stored_0_2.py`, with its tenant, and in namespaces of their own.
"""

import contextlib
import time
from functools import partial

from kvorum.client import Client, KeyExtras, NamespacePolicy, prompts
from kvorum.client.engines.shared.keyed import KeyedStore, keyed_fingerprint
from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.client.engines.shared.request_pins import PinLimits, RequestPins
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.prompts.chat.marks import team_salt
from kvorum.client.prompts.chat.responses import CachedCall
from kvorum.client.prompts.conversations import _Branch
from tests.compat import whole_rows
from tests.compat.stored_0_2 import (
    CENTURY_S,
    IMAGE,
    KV,
    LEVELS,
    QUESTION,
    TOKEN,
    TOKENS,
    TOOL_RESULT,
    prompt_store,
    semantic_cache,
)
from tests.compat.stored_state import FILE_PRICE, FINGERPRINT, TIMEOUT_S
from tests.integration.support.settling import eventually

PRICES = {
    "cross_zone_price": 0.03,
    "gpu_price": 2.5,
    "prefill_bytes_per_s": 5e9,
    "copy_share": 0.25,
}
PREFERS_LATENCY = {"local": False, "local-latency": True}
USER = "user-3"
CHAT = {"model": "chat", "messages": [{"role": "user", "content": QUESTION}], "temperature": 0}
CHOICES = [
    {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "Shipped."}}
]
_FILLS = {(0, 0): b"a", (0, 1): b"b", (0, 2): b"c", (1, 2): b"w"}
ROWS = {row: byte * whole_rows.ROW_BYTES for row, byte in _FILLS.items()}
"""By group and number. Group 1 is a sliding window."""
ROW_EXTRAS = KeyExtras(cache_salt=b"salt")
ROW_TOKENS = list(range(50))
LOOKAHEADS = (0, 1)


@contextlib.contextmanager
def _client(cluster, namespace, policy=None):
    """Connect to a namespace. Without a policy it must exist."""
    options = {"fingerprint": FINGERPRINT, "token": TOKEN, "zone": "b"}
    options |= {"policy": policy} if policy else {"create": False}
    with Client(cluster.endpoints, namespace=namespace, **options) as client:
        client.connect(TIMEOUT_S)
        yield client


def write_prices(cluster):
    flags = "--cross-zone-price 0.03 --gpu-price 2.5 --gpu-kv-rate 5GB/s --copy-share 25%"
    cluster.run_json(f"prices {flags} --cluster cluster.toml", check=True)


def check_prices(cluster):
    assert cluster.run_json("prices --cluster cluster.toml").items() >= PRICES.items()


def check_cluster_file_price(cluster):
    assert cluster.run_json("prices --cluster cluster.toml")["cross_zone_price"] == FILE_PRICE


def _team_salt():
    return team_salt("team", "secret", "own")


def write_local_placement(cluster):
    for namespace, prefer_latency in PREFERS_LATENCY.items():
        policy = NamespacePolicy(locality="local", prefer_latency=prefer_latency)
        with _client(cluster, namespace, policy) as client:
            assert client.store(TOKENS, KV, extras=_team_salt()).stored == 2


def check_local_placement(cluster):
    for namespace, prefer_latency in PREFERS_LATENCY.items():
        policy = cluster.run_json(f"namespace show {namespace} --token {TOKEN}")["policy"]
        assert (policy["locality"], policy["prefer_latency"]) == ("local", prefer_latency)
        with _client(cluster, namespace) as client:
            fetched = eventually(
                lambda: client.fetch(client.lookup(TOKENS, extras=_team_salt())),
                f"the blocks of {namespace}",
                holds=lambda fetched: fetched.tokens == len(TOKENS),
            )
            assert fetched.kv.tobytes() == KV.tobytes()
            assert set(client.stats.fetched_bytes_by_zone) == {"b"}


def _request_pin(pins, ttl_s):
    """Pin as an engine does for a request. A TTL of 0 unpins."""
    params = RequestParams.parse({"name": "system", "owner": "app", "ttl_s": ttl_s})
    with contextlib.closing(RequestPins(pins, PinLimits(CENTURY_S, 1 << 20), 4_096)) as requests:
        requests.submit(params, "salt", lambda: [pins.chains.keys(TOKENS, None)])


def write_pins(cluster):
    strong = NamespacePolicy(tier="strong")
    with prompt_store(cluster) as store, _client(cluster, "owned", strong) as client:
        assert client.store(TOKENS, KV).stored == 2
        pins = prompts.PinnedPrefixes(store, client)
        assert pins.pin("manual", TOKENS[:16], owner="app", ttl_s=CENTURY_S) == 16
        _request_pin(pins, CENTURY_S)
        assert pins.pin("expired", TOKENS, ttl_s=1) == 32
        assert len(pins.names()) == 3


def check_pins(cluster):
    with prompt_store(cluster) as store, _client(cluster, "owned") as client:
        pins = prompts.PinnedPrefixes(store, client)
        assert pins.release_expired() == 1
        assert sorted(pins.names().values()) == [16, 32]
        for pin in pins.read().values():
            assert CENTURY_S / 2 < pin.expires_at - time.time() < 2 * CENTURY_S
        assert not pins.unpin("manual", owner="other")
        assert pins.unpin("manual", owner="app")
        _request_pin(pins, 0)
        assert pins.names() == {}


def _tool(store, result):
    cached = prompts.ToolCache(store).cached(CENTURY_S, name="orders", user="_customer")
    return cached(lambda _customer: result)


def write_user_data(cluster):
    strong = NamespacePolicy(tier="strong")
    with prompt_store(cluster) as store, _client(cluster, "filed", strong) as client:
        assert client.store(TOKENS, KV).stored == 2
        pins = prompts.PinnedPrefixes(store, client)
        index = prompts.ConversationIndex(pins, ttl_s=CENTURY_S)
        keys = pins.chains.keys(TOKENS, None)
        index._add(USER, _Branch("chat", keys, 1, time.time(), tokens=40))
        _tool(store, TOOL_RESULT)(USER)
        images = prompts.ImageFeatures(store, "encoder", levels=LEVELS)
        assert all(images.put(IMAGE, "private", level, user=USER) for level in LEVELS)
        assert semantic_cache(store).put(QUESTION, "private", model="model", user=USER)


def check_user_data(cluster):
    """Reads each value, and then deletes all of them through the stored indexes."""
    with prompt_store(cluster) as store, _client(cluster, "filed") as client:
        index = prompts.ConversationIndex(prompts.PinnedPrefixes(store, client))
        images = prompts.ImageFeatures(store, "encoder", levels=LEVELS)
        cache = semantic_cache(store)

        def values():
            features = [images.get(IMAGE, level, user=USER) for level in LEVELS]
            return [*features, cache.lookup(QUESTION, model="model", user=USER).response]

        assert [(chat.id, chat.tokens) for chat in index.conversations(USER)] == [("chat", 40)]
        assert _tool(store, "computed again")(USER) == TOOL_RESULT
        eventually(values, "the user's values", holds=lambda found: found == ["private"] * 3)

        deletion = prompts.delete_user(store, USER)
        assert (deletion, deletion.values, deletion.unconfirmed) == (1, 4, ())
        assert client.lookup(TOKENS, budget_s=TIMEOUT_S).tokens == 16
        assert _tool(store, "computed again")(USER) == "computed again"
        assert values() == [None] * 3


def write_chat_response(cluster):
    with prompt_store(cluster) as store:
        call = CachedCall(semantic_cache(store), CHAT, "server")
        call.store({"model": "chat", "choices": CHOICES})


def check_chat_response(cluster):
    def look_up():
        call = CachedCall(semantic_cache(store), CHAT, "server")
        call.wait()
        call.release()
        return call.hit

    with prompt_store(cluster) as store:
        assert eventually(look_up, "the response")["choices"] == CHOICES


def _row_store(cluster):
    settings = ConnectorSettings(
        endpoints=tuple(cluster.endpoints), token_file=cluster.directory / "token", zone="a"
    )
    return contextlib.closing(KeyedStore(settings, keyed_fingerprint("hybrid", "rows"), 16))


def write_whole_rows(cluster):
    with _row_store(cluster) as store:
        for count in LOOKAHEADS:
            whole_rows.write(store, ROW_TOKENS, ROW_EXTRAS, ROWS, has_window=True, lookahead=count)


def check_whole_rows(cluster):
    with _row_store(cluster) as store:
        read = partial(whole_rows.restore, store, ROW_TOKENS, ROW_EXTRAS, has_window=True)
        for count in LOOKAHEADS:
            eventually(partial(read, lookahead=count), holds=lambda found: found[1] == ROWS)


WRITERS = (
    write_prices,
    write_local_placement,
    write_pins,
    write_user_data,
    write_chat_response,
    write_whole_rows,
)
STRONG_CHECKS = (check_pins,)
"""The checks of what a backup holds."""
CHECKS = (
    check_prices,
    check_local_placement,
    *STRONG_CHECKS,
    check_user_data,
    check_chat_response,
    check_whole_rows,
)
