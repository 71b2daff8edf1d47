"""`Cell`: the bytes that it transfers, and its label."""

from __future__ import annotations

import pytest

from kvorum.tools.bench.results import KIB, MIB, SHAPES, SOURCE_BYTES, Cell


@pytest.mark.parametrize("quick", [False, True])
@pytest.mark.parametrize("clients", [1, 16])
def test_no_cell_exceeds_the_source_buffer(quick: bool, clients: int) -> None:
    for size, count in SHAPES:
        cell = Cell(size_bytes=size, count=count, clients=clients, quick=quick)
        assert cell.calls >= 2
        assert cell.calls * cell.call_bytes <= SOURCE_BYTES


def test_label_shows_size_and_count() -> None:
    assert Cell(size_bytes=64 * KIB, count=256).label == "64 KiB x 256"
    assert Cell(size_bytes=4 * MIB, count=1).label == "4 MiB"
