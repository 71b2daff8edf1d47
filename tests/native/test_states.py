"""The C function that packs the states of present blocks equals the Python one."""

from array import array

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum import native
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.handlers.lookups import pack_present
from kvorum.node.engine.settings import EngineSettings
from tests.native.test_keys import in_c

pytestmark = pytest.mark.skipif(not native.ENABLED, reason=native.DESCRIPTION)

GROUPS = array("Q", [1, 2**64 - 1, 7])
LENGTHS = array("I", [10, 2**32 - 1, 30, 40])
COLUMNS = GROUPS, array("i", [0, 3, 2]), LENGTHS, array("i", [-1, 2, -1, 1])


@given(st.lists(st.integers(0, 2)), st.integers(0, 2**16 - 1), st.sampled_from([0, 5, 2**40]))
def test_both_pack_the_same_states(rows, shard, raw_bytes):
    args = rows, COLUMNS, shard, 3, raw_bytes
    assert in_c(pack_present, *args) == pack_present.__wrapped__(*args)


@pytest.mark.parametrize(
    ("rows", "first_runs", "next_runs"),
    [
        ([3], COLUMNS[1], COLUMNS[3]),
        ([-1], COLUMNS[1], COLUMNS[3]),
        ([0], array("i", [4]), COLUMNS[3]),
        ([0], array("i", [-2]), COLUMNS[3]),
        ([0], COLUMNS[1], array("i", [0, 0, 0, 0])),
        ([0], array("q", [0]), COLUMNS[3]),
        ([0], [0], COLUMNS[3]),
    ],
    ids=["row", "negative row", "run", "negative run", "cycle", "element type", "no buffer"],
)
def test_c_declines_what_is_outside_the_columns(rows, first_runs, next_runs):
    assert in_c(pack_present, rows, (GROUPS, first_runs, LENGTHS, next_runs), 0, 1, 0) is None
    GROUPS.append(GROUPS.pop())  # raises while a buffer is open


def test_c_accepts_the_columns_of_an_engine():
    engine = Engine(EngineSettings(capacity_bytes=1 << 20))
    assert in_c(pack_present, [0], engine._lookups._columns, 0, 1, 5) is not None
