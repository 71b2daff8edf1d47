"""`count_by_source` gives each token of a range to exactly one run."""

import pytest

from kvorum.client.engines.shared.sources import SourceRun, count_by_source
from kvorum.core.status.supply import Source

RUNS = [SourceRun(128, Source.MEMORY), SourceRun(256, Source.DISK), SourceRun(384, Source.REMOTE)]


@pytest.mark.parametrize(
    ("start", "end", "expected"),
    [
        (160, 511, {"memory": 96, "disk": 128, "remote": 127}),
        (0, 256, {"memory": 256}),
        (300, 320, {"disk": 20}),
        (200, 200, {}),
    ],
)
def test_a_range_may_start_and_end_inside_a_run(start, end, expected):
    assert count_by_source(RUNS, start, end) == expected
