"""The `--plot` flag, and the figure that it writes."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable
from pathlib import Path
from typing import Final

import click

from kvorum.cli.output import FunctionT
from kvorum.core.errors import install_hint
from kvorum.tools.errors import FileError, UsageError
from kvorum.tools.figures import is_own_figure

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


def _checked(path: Path) -> Path:
    if path.suffix.lower() not in _ENDINGS:
        raise UsageError(
            f"unsupported plot format: {path.name}", field="--plot", limit=", ".join(_ENDINGS)
        )
    if not path.parent.is_dir():
        raise FileError(f"cannot write {path}: no such directory", field="--plot")
    if path.is_file() and path.stat().st_size and not is_own_figure(path):
        raise FileError(
            f"{path} exists, and is not a plot of Kvorum",
            field="--plot",
            hint="choose another name, or delete it",
        )
    if importlib.util.find_spec("matplotlib") is None:
        raise UsageError("plots need matplotlib", field="--plot", hint=install_hint("plot"))
    return path
