"""Runs: the buffers of scatter/gather I/O.

A run is a view of contiguous bytes, or a 2-D view whose rows are contiguous. A block of a tensor
has hundreds of rows, and the C module reads them without a Python object for each.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvorum.native import accelerated


@accelerated()
def byte_count(runs: Iterable[bytes | memoryview]) -> int:
    """Return the total size of `runs`."""
    return sum([run.nbytes if isinstance(run, memoryview) else len(run) for run in runs])


def split_rows(runs: Iterable[bytes | memoryview]) -> list[memoryview]:
    """Return the same bytes as 1-D views."""
    views = []
    for run in [memoryview(run) for run in runs]:
        if run.ndim == 1:
            views.append(run)
        elif run.nbytes:
            views += [run[row : row + 1].cast("B") for row in range(len(run))]
    return views
