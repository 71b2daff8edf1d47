"""The `--plot` flag, and the figure that it writes."""

from __future__ import annotations

import contextlib
import importlib.util
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from kvorum.cli.errors import FileError, UsageError
from kvorum.cli.output import FunctionT
from kvorum.core.errors import install_hint

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_ENDINGS: Final = (".png", ".svg")


def plot_option(subject: str) -> Callable[[FunctionT], FunctionT]:
    """Add `--plot FILE`, which is checked before the command runs."""
    return click.option(
        "--plot",
        type=click.Path(path_type=Path, dir_okay=False),
        metavar="FILE",
        callback=lambda _context, _parameter, path: path and _checked(path),
        help=f"Plot {subject} as .svg or .png; needs matplotlib.",
    )


@contextlib.contextmanager
def open_figure(path: Path, size_inches: tuple[float, float]) -> Iterator[Figure]:
    """Yield an empty figure, and write it to `path` at the end of the block.

    Raises:
        FileError: the file cannot be written.
    """
    from matplotlib.figure import Figure  # noqa: PLC0415  # an extra

    figure = Figure(figsize=size_inches, layout="constrained")
    yield figure
    try:
        figure.savefig(path)
    except OSError as error:
        raise FileError(f"cannot write {path}: {error.strerror}", field="--plot") from error


def _checked(path: Path) -> Path:
    if path.suffix.lower() not in _ENDINGS:
        raise UsageError(
            f"unsupported plot format: {path.name}", field="--plot", limit=", ".join(_ENDINGS)
        )
    if not path.parent.is_dir():
        raise FileError(f"cannot write {path}: no such directory", field="--plot")
    if importlib.util.find_spec("matplotlib") is None:
        raise UsageError("plots need matplotlib", field="--plot", hint=install_hint("plot"))
    return path
