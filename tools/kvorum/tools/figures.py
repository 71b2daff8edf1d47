"""Writes figures, with matplotlib."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvorum.tools.errors import file_errors

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_MARK: Final = "Plotted by Kvorum"
_MARK_WITHIN_BYTES: Final = 4_096


def is_own_figure(path: Path) -> bool:
    """Return whether `open_figure` wrote a file, which it marks in the metadata."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        return _MARK.encode() in file.read(_MARK_WITHIN_BYTES)
    return False


@contextlib.contextmanager
def open_figure(path: Path, size_inches: tuple[float, float]) -> Iterator[Figure]:
    """Yield an empty figure, and write it to `path` at the end of the block.

    Raises:
        FileError: the file cannot be written.
    """
    from matplotlib.figure import Figure  # noqa: PLC0415  # an extra

    figure = Figure(figsize=size_inches, layout="constrained")
    yield figure
    with file_errors("write", "--plot", path):
        figure.savefig(path, metadata={"Description": _MARK})
