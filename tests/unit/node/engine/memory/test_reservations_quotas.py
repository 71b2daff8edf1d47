"""A tenant's quota bounds all its namespaces together, in an arena that has room for more."""

from __future__ import annotations

import pytest

from kvorum.core.errors import QuotaError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import NamespaceId, Policy, WriteReply
from kvorum.node.engine.events.blocks import ApplyNamespace, Pin, SetQuota, Tick
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of, record
from tests.unit.node.engine.steps import define, put


def arena(*names: str) -> Engine:
    engine = Engine(EngineSettings(capacity_bytes=64 * PAGE))
    for name in names:
        define(engine, name)
    return engine


def blocks(engine: Engine) -> dict[str, int]:
    return {use.id.name: use.blocks for use in engine.status().namespaces}


def fill(engine: Engine, name: str, words: str) -> None:
    for at, word in enumerate(words):
        assert isinstance(put(engine, name, word, now_ms=at), WriteReply)


def test_tenant_quota_evicts_from_the_largest_namespace() -> None:
    engine = arena("large", "small")
    fill(engine, "large", "abcdef")
    engine.handle(SetQuota("t", 6 * PAGE), 0)
    fill(engine, "small", "gh")
    assert blocks(engine) == {"large": 4, "small": 2}
    check_invariants(engine)


def test_tenant_and_namespace_quotas_both_apply() -> None:
    engine = arena("free")
    define(engine, "bound", Policy(2, quota_bytes=2 * PAGE))
    engine.handle(SetQuota("t", 4 * PAGE), 0)
    fill(engine, "free", "abc")
    fill(engine, "bound", "defg")
    assert blocks(engine) == {"free": 2, "bound": 2}


def test_store_is_refused_when_pinned_blocks_fill_the_tenant_quota() -> None:
    engine = arena("one", "two")
    engine.handle(SetQuota("t", 2 * PAGE), 0)
    fill(engine, "one", "ab")
    pinned = Pin(NamespaceId("t", "one"), fingerprint().digest(), (key_of("a"), key_of("b")), True)
    engine.handle(pinned, 0)
    refusal = put(engine, "two", "c")
    assert isinstance(refusal, QuotaError)
    assert (refusal.field, refusal.limit) == ("tenant.quota_bytes", f"{2 * PAGE} bytes")
    assert isinstance(put(engine, "two", "d", pages=3), QuotaError)  # it evicts nothing
    assert blocks(engine) == {"one": 2, "two": 0}


def test_quota_applies_only_to_its_tenant_and_zero_removes_it() -> None:
    engine = arena("one")
    engine.handle(SetQuota("other", PAGE), 0)
    fill(engine, "one", "abc")
    engine.handle(SetQuota("t", PAGE), 0)
    fill(engine, "one", "d")
    assert blocks(engine) == {"one": 1}
    engine.handle(SetQuota("t", 0), 0)
    fill(engine, "one", "ef")
    assert blocks(engine) == {"one": 3}


@pytest.mark.parametrize("change", [{"deleted": True}, {"model": "another"}])
def test_blocks_of_an_ended_namespace_no_longer_count_for_its_tenant(change) -> None:
    engine = arena("ended", "kept")
    engine.handle(SetQuota("t", 3 * PAGE), 0)
    fill(engine, "ended", "ab")
    engine.handle(ApplyNamespace(record("ended", revision=2, **change)), 0)
    fill(engine, "kept", "cde")
    assert blocks(engine)["kept"] == engine.totals().blocks == 3
    engine.handle(Tick(), 10)
    fill(engine, "kept", "f")
    assert blocks(engine)["kept"] == 3
    check_invariants(engine)


def test_a_namespace_created_later_is_covered_by_its_tenants_quota() -> None:
    engine = arena("first")
    engine.handle(SetQuota("t", 2 * PAGE), 0)
    fill(engine, "first", "a")
    define(engine, "later")
    fill(engine, "later", "bcdef")
    assert blocks(engine) == {"first": 0, "later": 2}
