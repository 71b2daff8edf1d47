"""AdaptiveTtl: lifetimes stay between a policy's two TTLs, and a reused row starts fresh."""

from __future__ import annotations

from dataclasses import replace

from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, Policy
from kvorum.node.engine.eviction.adaptive_ttl import AdaptiveTtl
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import BlockTable
from tests.unit.node.engine.prompts import fingerprint, key_of

IDLE_MS, TTL_MS = 10_000, 60_000
POLICY = Policy(1, ttl_ms=TTL_MS, idle_ttl_ms=IDLE_MS, adaptive_ttl=True)
RECORD = NamespaceRecord(NamespaceId("t", "n"), fingerprint(), POLICY, 1)


def make_table() -> tuple[BlockTable, AdaptiveTtl, Namespace, int]:
    """Return a table with one block, stored at 0 ms."""
    rows = BlockTable()
    namespace = Namespace(RECORD, 1)
    (row,) = rows.open(1, [0], [0])
    rows.key[row] = key_of("a")
    rows.stored_ms[row] = 0
    return rows, AdaptiveTtl(rows), namespace, row


def use(rows: BlockTable, spans: AdaptiveTtl, row: int, now_ms: int) -> None:
    spans.use(row, now_ms)
    rows.used_ms[row] = now_ms


def test_lifetime_lies_between_the_ttls_and_is_fixed_until_the_next_use() -> None:
    rows, spans, namespace, row = make_table()
    first = spans.ends_ms(namespace, row)
    assert IDLE_MS < first < TTL_MS
    (other,) = rows.open(1, [0], [0])
    rows.key[other] = key_of("b")
    rows.stored_ms[other] = 0
    for pause_ms in range(5_000, 45_000, 5_000):
        spans.ends_ms(namespace, other)
        use(rows, spans, other, pause_ms)
    assert spans.ends_ms(namespace, row) == first
    use(rows, spans, row, first - 1)
    assert spans.ends_ms(namespace, row) == TTL_MS  # capped by the absolute TTL


def test_policy_change_clamps_previously_predicted_lifetimes() -> None:
    _, spans, namespace, row = make_table()
    spans.ends_ms(namespace, row)
    namespace.define(replace(RECORD, policy=replace(POLICY, ttl_ms=12_000)))
    assert spans.ends_ms(namespace, row) == 12_000
    namespace.define(replace(RECORD, policy=replace(POLICY, idle_ttl_ms=TTL_MS)))
    assert spans.ends_ms(namespace, row) == TTL_MS


def test_blocks_that_expire_unused_shorten_other_lifetimes() -> None:
    rows, spans, namespace, row = make_table()
    first = spans.ends_ms(namespace, row)
    for _ in range(50):
        spans.end(row, spans.ends_ms(namespace, row), is_over=True)
    last = spans.ends_ms(namespace, row)
    assert IDLE_MS <= last < first
    # An eviction says nothing about whether the block would have been used.
    for _ in range(50):
        spans.end(row, TTL_MS, is_over=False)
    assert spans.ends_ms(namespace, row) == last
    assert rows.used_ms[row] == 0


def test_reused_row_starts_with_a_fresh_state() -> None:
    rows, spans, namespace, row = make_table()
    fresh = spans.ends_ms(namespace, row)
    for now_ms in (1_000, 2_000, 3_000):
        use(rows, spans, row, now_ms)
    spans.end(row, 3_000, is_over=False)
    rows.used_ms[row] = 0
    # The uses trained their own states; the new block is in the initial state.
    assert abs(spans.ends_ms(namespace, row) - fresh) < TTL_MS // 4
    assert spans.namespaces.keys() == {1}
