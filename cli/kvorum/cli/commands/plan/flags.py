"""The flags of `kvorum plan`."""

from __future__ import annotations

from typing import Any

import click

from kvorum.cli.output import FunctionT
from kvorum.cli.parameters import Parsed
from kvorum.core.errors import shown
from kvorum.tools.errors import UsageError
from kvorum.tools.plan.flags import FLAGS
from kvorum.tools.plan.gpus import GPUS, find_gpu
from kvorum.tools.text import flag_of


class GpuName(click.Choice):  # type: ignore[type-arg]  # not generic in every supported click
    """A key of `GPUS`, also from a name such as "H100-SXM" or "NVIDIA A100-SXM4-40GB"."""

    def __init__(self) -> None:
        super().__init__(list(GPUS), case_sensitive=False)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:  # noqa: ANN401  # as in click
        """Return the key."""
        del param, ctx
        if name := find_gpu(str(value).lower()):
            return name
        raise UsageError(
            f"unknown GPU {shown(value)}",
            field="--gpu",
            limit=", ".join(GPUS),
            hint="for another one, give --gpus, --gpu-price, --prefill-rate and --engine-cache",
        )


def assumption_options(function: FunctionT) -> FunctionT:
    """Add a flag for each assumption."""
    for name, flag in reversed(FLAGS.items()):
        kind = flag.kind
        function = click.option(
            flag_of(name),
            type=kind.parse if isinstance(kind.parse, type) else Parsed(kind.name, kind.parse),
            default=flag.default,
            show_default=True,
            help=flag.help,
        )(function)
    return function
