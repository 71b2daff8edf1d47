"""Lookups of rows, at the sizes of real models."""

from types import SimpleNamespace

from kvorum.client import Hit
from kvorum.client.engines.vllm.formats.row_names import Row, RowGrid, RowGroup, part_names
from kvorum.client.engines.vllm.formats.row_store import RowStore
from kvorum.core.keys import KeyExtras


def test_a_lookup_probes_few_rows_of_small_windows():
    """DeepSeek V4 has rows of 4 tokens."""
    groups = {
        0: RowGroup(256, is_sparse=False, extra_rows=0),
        1: RowGroup(64, is_sparse=True, extra_rows=0),
        2: RowGroup(4, is_sparse=True, extra_rows=0),
    }
    stored, probed = set(), []

    def lookup(names, *_):
        probed.extend(names)
        return [name if name in stored else None for name in names]

    ops = SimpleNamespace(lookup_prefix=lambda names, *_: Hit(0, names), lookup=lookup)
    grid, prompt = RowGrid(groups, 0, {1: 2, 2: 2}), [7] * 100_000
    names = grid.names(prompt, KeyExtras())
    for end in (25_600, 99_840):
        stored.update(part_names([names[at][number] for at, number in grid.window(end)], 0))
    found = RowStore(ops, grid, dict.fromkeys(groups, 1)).find(prompt, KeyExtras())
    assert (found.restorable(99_999), len(probed)) == (99_840, 390 + 2 * 4)
    del found.sparse[Row(2, 99_840 // 4 - 2)]
    assert found.restorable(99_999) == 25_600
