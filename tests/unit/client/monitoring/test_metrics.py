"""Client metrics, from real clients whose cluster is down."""

from __future__ import annotations

import gc

from prometheus_client import CollectorRegistry

from kvorum.client import AsyncClient, ClientMetrics
from kvorum.tools.local.ports import free_ports
from tests.integration.support.values import TENSORS


async def test_failures_and_tokens_are_summed_and_outlive_their_clients(caplog):
    caplog.set_level("ERROR")  # a captured warning would keep its client alive
    registry = CollectorRegistry()
    metrics = ClientMetrics(registry)
    for tokens in (256, 257):
        client = AsyncClient(f"127.0.0.1:{free_ports(1)[0]}", namespace="n", fingerprint=TENSORS)
        metrics.track(client)
        metrics.track(client)
        assert not await client.lookup(list(range(tokens)), budget_s=0.01)
        await client.close()
    del client
    gc.collect()
    metrics.record_request(3.0, 1 << 20, 7)

    def value(name, **labels):
        return registry.get_sample_value(f"kvorum_client_{name}", labels)

    assert value("lookup_tokens_total", cache_namespace="n") == 513
    assert value("calls_total", operation="lookup", result="failure") == 2
    assert value("calls_total", operation="lookup", result="success") == 0
    assert value("call_duration_seconds_count", operation="lookup", prompt_tokens="256") == 1
    assert value("call_duration_seconds_count", operation="lookup", prompt_tokens="512") == 1
    longest = {"operation": "generate", "prompt_tokens": "+Inf"}
    buckets = [value("call_duration_seconds_bucket", le=le, **longest) for le in ("2.0", "3.0")]
    assert buckets == [0, 1]
    assert value("served_tokens_total", kind="output") == 7


def test_cached_tokens_and_ttft_count_only_for_successful_requests():
    registry = CollectorRegistry()
    metrics = ClientMetrics(registry)
    metrics.record_request(1.0, 300, 5, cached_tokens=256, ttft_s=0.25)
    metrics.record_request(3.0, 300, 5, ttft_s=2.0)
    metrics.record_request(3.0, 300, 5)
    metrics.record_request(1.0, 300, ok=False, cached_tokens=128, ttft_s=0.5)
    metrics.record_skipped_fetch(384)

    def value(name, **labels):
        return registry.get_sample_value(f"kvorum_client_{name}", labels)

    assert value("served_tokens_total", kind="prompt") == 900
    assert (value("cached_tokens_total"), value("skipped_fetch_tokens_total")) == (256, 384)
    assert value("unloaded_tokens_total", reason="break_even") == 384
    assert value("unloaded_tokens_total", reason="lookup_late") == 0
    for cache, ttft_s in {"hit": 0.25, "miss": 2.0}.items():
        assert value("time_to_first_token_seconds_count", cache=cache) == 1
        assert value("time_to_first_token_seconds_sum", cache=cache) == ttft_s


def test_a_finalizer_may_record_a_request_while_the_lock_is_held():
    registry = CollectorRegistry()
    metrics = ClientMetrics(registry)
    with metrics._lock:
        metrics.record_request(1.0, 300, cached_tokens=256)
    assert registry.get_sample_value("kvorum_client_cached_tokens_total") == 256
