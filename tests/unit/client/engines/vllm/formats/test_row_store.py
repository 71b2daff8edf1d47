"""Lookups of rows, at the sizes of real models."""

import hashlib
import struct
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


def test_the_names_of_a_hit_are_those_of_the_specification():
    """They are a stored format, which docs/reference/keys.md describes."""
    prompt, chain = list(range(530)), [b""]
    for start in range(0, 528, 16):
        row = struct.pack("<16I", *prompt[start : start + 16])
        chain.append(hashlib.sha3_512(chain[-1] + row).digest())

    def names(group, pack_rows, rows):
        return [struct.pack("<IHH", 2**31 + at, group, pack_rows) + chain[rows] for at in (0, 1)]

    grid = RowGrid({0: RowGroup(16, False, 0), 1: RowGroup(16, True, 0)}, 0, {1: 2})
    store = RowStore(SimpleNamespace(keys=list), grid, {0: 2, 1: 2})
    expected = names(0, 32, 32) + names(0, 0, 33) + names(1, 0, 32) + names(1, 0, 33)
    assert store.restored_keys(prompt, KeyExtras()) == expected
