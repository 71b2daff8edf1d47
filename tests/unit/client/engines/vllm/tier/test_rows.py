"""Lookups of rows, at the sizes of real models."""

from types import SimpleNamespace

from kvorum.client import Hit
from kvorum.client.engines.vllm.formats.row_store import Row, RowGroup, RowStore
from kvorum.core.keys import KeyExtras


def test_a_lookup_probes_few_rows_of_small_windows():
    """DeepSeek V4 has rows of 4 tokens."""
    groups = {
        0: RowGroup(256, is_sparse=False, extra_rows=0),
        1: RowGroup(64, is_sparse=True, extra_rows=0),
        2: RowGroup(4, is_sparse=True, extra_rows=0),
    }
    stored, probes = set(), []

    def locate(names):
        probes.append(len(names))
        return [[name] if name in stored else [] for name in names]

    store = SimpleNamespace(locate_prefix=lambda names, *_: Hit(0, names), locate=locate)
    rows, prompt = RowStore(store, groups, 1, 0, {1: 2, 2: 2}), [7] * 100_000
    names = rows.names(prompt, KeyExtras())
    for end in (25_600, 99_840):
        stored.update(names[at][end // groups[at].tokens - n] for at in (1, 2) for n in (1, 2))
    found = rows.find(prompt, KeyExtras())
    assert (found.restorable(99_999), probes) == (99_840, [390, 6])
    found.discard(Row(2, 99_840 // 4 - 2))
    assert found.restorable(99_999) == 25_600
