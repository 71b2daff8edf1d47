"""The common operations stay within their budgets of Python bytecodes.

Each count is the least of several calls. The ceilings leave room for other versions of Python.
`python -m bench.bytecodes --cases blocks --top 20` shows what grew.
"""

import pytest

from bench.bytecodes.__main__ import run, totals
from kvorum import native

pytestmark = [
    pytest.mark.slow,
    pytest.mark.alone,  # on a busy machine, every call of 256 blocks may include timers or waits
    pytest.mark.skipif(not native.ENABLED, reason="the ceilings assume the C module"),
]

CEILINGS = {
    "put 64 KiB": (4_200, 8_200),
    "lookup": (2_050, 2_050),
    "get 64 KiB": (4_700, 3_300),
    "put 1 MiB": (4_200, 9_000),
    "get 1 MiB": (4_700, 3_500),
    "put 256 x 64 KiB": (20_000, 80_000),
    "get 256 x 64 KiB": (22_000, 32_000),
}
"""In the client, and in the node's data process."""


def test_block_operations_stay_below_their_ceilings():
    found = {name: totals(counts) for name, counts in run(["blocks"]).items()}
    assert found.keys() == CEILINGS.keys()
    for name, (client_max, data_max) in CEILINGS.items():
        assert 0 < found[name]["client"] <= client_max, found
        assert 0 < found[name]["data"] <= data_max, found
