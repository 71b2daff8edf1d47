"""`PrefixReader` is bounded in time, and a failure shortens the prefix instead of raising.

Method: a fake client records its arguments and returns the configured results.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, cast

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from kvorum.client import Client, Hit, MissReason  # noqa: E402
from kvorum.client.engines.transformers.kv_cache import CacheShape  # noqa: E402
from kvorum.client.engines.transformers.prefix import PrefixReader  # noqa: E402
from kvorum.client.engines.transformers.settings import GeneratorSettings  # noqa: E402
from kvorum.core.errors import InternalError, KvorumError, UnavailableError  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.engine]

TOKENS = np.arange(64, dtype=np.uint32)
SHAPE = CacheShape(
    layers=2,
    kv_heads=1,
    head_size=4,
    kv_dtype="float32",
    tokens_max=None,
    devices=(torch.device("cpu"),) * 2,
)


@dataclass
class FakeFetched:
    """The result of the fake client's fetch."""

    tokens: int
    reason: MissReason | None = None
    bytes_by_zone: dict[str, int] = field(default_factory=lambda: {"a": 7})


@dataclass
class FakeClient:
    """A fake client that records its arguments."""

    hit: Hit | KvorumError
    arrived: FakeFetched | KvorumError | None = None
    arguments: dict[str, Any] = field(default_factory=dict)

    def lookup(self, tokens: Any, *, budget_s: float | None, lease_s: float, extras: Any) -> Hit:
        self.arguments.update(tokens=tokens, budget_s=budget_s, lease_s=lease_s, extras=extras)
        if isinstance(self.hit, KvorumError):
            raise self.hit
        return self.hit

    def fetch(self, hit: Hit, *, into: Any, deadline_s: float) -> FakeFetched:
        self.arguments.update(hit=hit, deadline_s=deadline_s, shape=tuple(into.shape))
        if isinstance(self.arrived, KvorumError):
            raise self.arrived
        assert self.arrived is not None
        into[:, :, :, : self.arrived.tokens] = 3.0
        return self.arrived


def reader(recorder: FakeClient, settings: GeneratorSettings | None = None) -> PrefixReader:
    return PrefixReader(cast(Client, recorder), SHAPE, settings or GeneratorSettings())


def test_a_hit_is_fetched_into_memory_of_the_caches_shape() -> None:
    recorder = FakeClient(Hit(48, reason=MissReason.NEVER_STORED), FakeFetched(48))
    settings = GeneratorSettings(lookup_budget_s=0.25, lease_s=3.0, fetch_deadline_s=2.0)
    prefix = reader(recorder, settings).read(TOKENS)
    assert recorder.arguments["budget_s"] == 0.25
    assert recorder.arguments["lease_s"] == 3.0
    assert recorder.arguments["deadline_s"] == 2.0
    assert recorder.arguments["shape"] == (2, 2, 1, 48, 4)
    assert prefix.tokens == 48
    assert prefix.kv is not None
    assert tuple(prefix.kv.shape) == (2, 2, 1, 48, 4)
    assert bool((prefix.kv == 3.0).all())
    assert prefix.reason is MissReason.NEVER_STORED
    assert prefix.bytes_by_zone == {"a": 7}


def test_partial_fetch_returns_the_received_tokens_and_the_miss_reason() -> None:
    recorder = FakeClient(Hit(48), FakeFetched(16, MissReason.CHECKSUM))
    prefix = reader(recorder).read(TOKENS)
    assert prefix.tokens == 16
    assert prefix.kv is not None
    assert tuple(prefix.kv.shape) == (2, 2, 1, 16, 4)
    assert prefix.reason is MissReason.CHECKSUM


def test_failed_fetch_returns_an_empty_prefix() -> None:
    prefix = reader(FakeClient(Hit(48), FakeFetched(0, MissReason.TIMEOUT))).read(TOKENS)
    assert prefix.kv is None
    assert prefix.tokens == 0
    assert prefix.reason is MissReason.TIMEOUT


def test_a_miss_is_not_fetched() -> None:
    recorder = FakeClient(Hit(0, reason=MissReason.NODE_DOWN))
    prefix = reader(recorder).read(TOKENS)
    assert "hit" not in recorder.arguments
    assert prefix.kv is None
    assert prefix.reason is MissReason.NODE_DOWN


@pytest.mark.parametrize("call", ["lookup", "fetch"])
def test_client_error_is_counted_and_becomes_a_miss(call: str) -> None:
    error = InternalError("closed")
    recorder = FakeClient(error) if call == "lookup" else FakeClient(Hit(48), error)
    under_test = reader(recorder)
    prefix = under_test.read(TOKENS)
    assert prefix.kv is None
    assert prefix.tokens == 0
    assert under_test.failures == {"InternalError": 1}


def test_non_kvorum_error_propagates() -> None:
    class Broken(FakeClient):
        def lookup(self, *_: Any, **__: Any) -> Hit:
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        reader(Broken(UnavailableError("unused"))).read(TOKENS)


def test_fetch_deadline_is_a_clamped_share_of_the_recompute_time() -> None:
    settings = GeneratorSettings(fetch_min_s=0.01, fetch_deadline_s=2.0, fetch_share=0.25)
    under_test = reader(FakeClient(Hit(0)), settings)
    assert under_test.deadline_s(1000) == 2.0  # nothing is known yet
    under_test.break_even.observe_prefill(1000, 1.0)
    assert under_test.deadline_s(1000) == pytest.approx(0.25)
    assert under_test.deadline_s(16) == 0.01
    assert under_test.deadline_s(100_000) == 2.0


@pytest.mark.parametrize(
    ("prefill_s", "enabled", "skipped"), [(1e-9, True, 48), (1e-9, False, 0), (1e9, True, 0)]
)
def test_a_fetch_that_is_slower_than_recomputing_is_skipped(prefill_s, enabled, skipped):
    under_test = reader(FakeClient(Hit(48), FakeFetched(48)), GeneratorSettings(break_even=enabled))
    under_test.break_even.observe_prefill(1000, prefill_s)
    assert under_test.read(TOKENS).tokens == 48  # measures the fetch speed
    last = [under_test.read(TOKENS) for _ in range(4)][-1]
    assert (last.skipped_tokens, last.tokens) == (skipped, 48 - skipped)


def test_default_deadline_grows_with_size_however_fast_the_model_is():
    under_test = reader(FakeClient(Hit(0)))
    under_test.break_even.observe_prefill(1000, 1e-9)
    assert under_test.deadline_s(16) == pytest.approx(0.5, abs=0.01)
    assert under_test.deadline_s((4 << 30) // SHAPE.token_bytes) == pytest.approx(41.46)
