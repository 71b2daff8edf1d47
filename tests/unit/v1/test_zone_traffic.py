"""Figures that are derived from a node's counters."""

import pytest

from kvorum.v1.zone_traffic import sent_bytes


@pytest.mark.parametrize(("on_sockets", "expected"), [(40, 7), (100, 7), (130, 37)])
def test_a_pull_in_progress_takes_nothing_from_the_bytes_sent_to_clients(on_sockets, expected):
    counters = {"bulk_call_bytes_out": 100, "bulk_bytes_out": on_sockets, "located_bytes": 7}
    assert sent_bytes(counters) == expected
