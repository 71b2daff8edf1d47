"""The rows of releases up to 0.8.0: written as they did, and read by vLLM's connector."""

import math

from kvorum.client.engines.shared.keyed import Value
from kvorum.client.engines.vllm.formats.key_layout import RowLayout
from kvorum.client.engines.vllm.formats.row_names import Row, Run
from kvorum.client.engines.vllm.formats.whole_rows import LayerCut, read_part
from kvorum.client.engines.vllm.messages.handshake import WholeRowPlace
from kvorum.client.lowlevel.opaque import OpaqueOps

ROW_BYTES = 4_096


def _layout(has_window, lookahead):
    groups = {0: (16, False, 0)} | ({1: (16, True, 0)} if has_window else {})
    return RowLayout(groups, [ROW_BYTES], lookahead, {1: 1}, parts=dict.fromkeys(groups, 1))


def write(store, tokens, extras, rows, *, has_window=False, lookahead=0):
    """Store rows of 16 tokens, which are by group and number. Eight of the group 0 are a pack."""
    names, packed = _layout(has_window, lookahead).grid().names(tokens, extras), len(tokens) // 128
    runs = [Run(0, 8 * at, 8) for at in range(packed)]
    runs += [Run(group, at, 1) for group, at in rows if group or at >= 8 * packed]
    for run in runs:
        payloads = [memoryview(rows[run.group, run.first + at]) for at in range(run.size)]
        assert store.put([Value(run.name(names), payloads)]) == [True]


def restore(store, tokens, extras, *, has_window=False, lookahead=0):
    """Return what a lookup finds, and the rows of its hit."""
    layout = _layout(has_window, lookahead)
    found, rows = layout.store(OpaqueOps(store.client)).find(tokens, extras), {}
    place, cuts = WholeRowPlace(0, ROW_BYTES, 0), [LayerCut(0, (1, ROW_BYTES), (ROW_BYTES, 1))]
    for group in layout.groups:
        numbers = found.grid.numbers(group, found.restorable(len(tokens)))
        for run in {found.run_of(Row(group, number)) for number in numbers}:
            block = memoryview(bytearray(run.size * ROW_BYTES))
            blocks = [(run.name(found.names), block)]
            if read_part(store, place, cuts, blocks, block_pages=run.size, until_s=math.inf):
                for at in range(run.size):
                    rows[group, run.first + at] = bytes(block[at * ROW_BYTES :][:ROW_BYTES])
    return found, rows
