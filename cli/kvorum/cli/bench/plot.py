"""A run as a picture: rates of gets and puts of one client, checked by the reader."""

from __future__ import annotations

import importlib.util
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.cli.bench.cells import SHAPES, Op, block_label
from kvorum.cli.bench.results import Row
from kvorum.cli.exits import FileError, UsageError
from kvorum.core.errors import install_hint

ENDINGS: Final = (".png", ".svg")
_WIDTH: Final = 0.85


def check_path(path: Path) -> None:
    """Find out before a long run whether its picture can be drawn.

    Raises:
        UsageError: the ending is neither .svg nor .png, or matplotlib is missing.
    """
    if path.suffix not in ENDINGS:
        raise UsageError(f"{path.name} is no picture", field="--plot", limit=", ".join(ENDINGS))
    if importlib.util.find_spec("matplotlib") is None:
        raise UsageError(
            f"pictures need matplotlib; {install_hint('bench')}",
            field="--plot",
        )


def draw(rows: Sequence[Row], subjects: Sequence[str], path: Path) -> None:
    """Write the picture.

    Raises:
        FileError: the file cannot be written.
    """
    from matplotlib.figure import Figure  # noqa: PLC0415  # an extra

    rates = {
        (row.key.subject, row.key.op, row.key.size_bytes, row.key.count): row.sample.gb_s
        for row in rows
        if row.key.clients == 1 and row.key.crc
    }
    figure = Figure(figsize=(12, 7), layout="constrained")
    for axes, op in zip(figure.subplots(2, 1, sharex=True), (Op.GET, Op.PUT), strict=True):
        for at, subject in enumerate(subjects):
            step = _WIDTH / len(subjects)
            places = [shape + at * step - _WIDTH / 2 for shape in range(len(SHAPES))]
            heights = [rates.get((subject, op, *shape)) or 0.0 for shape in SHAPES]
            axes.bar(places, heights, step, label=subject, align="edge")
        axes.set_ylabel(f"{op}, GB/s")
        axes.set_yscale("symlog", linthresh=1.0)
        axes.grid(axis="y", alpha=0.3)
        axes.set_xticks(range(len(SHAPES)), [block_label(*shape) for shape in SHAPES])
    figure.axes[0].legend(ncols=4, fontsize="small")
    figure.suptitle("One client, loopback, CRC-32C verified at the reader; medians")
    try:
        figure.savefig(path)
    except OSError as error:
        raise FileError(f"{path} cannot be written: {error.strerror}", field="--plot") from error
