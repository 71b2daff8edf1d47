"""The command `kvorum plan`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from kvorum.cli.commands.plan.flags import GpuName, assumption_options
from kvorum.cli.commands.plan.plot import draw
from kvorum.cli.commands.plan.report import describe
from kvorum.cli.output import common_options, print_result
from kvorum.cli.parameters import is_given
from kvorum.cli.plots import plot_option
from kvorum.tools.errors import UsageError
from kvorum.tools.plan.assumptions import derive
from kvorum.tools.plan.flags import FROM_LOG, check_limits
from kvorum.tools.plan.model.checkpoint import read_checkpoint
from kvorum.tools.plan.result import summarize
from kvorum.tools.text import flag_of


@click.command("plan")
@click.argument("model")
@click.option(
    "--gpu",
    type=GpuName(),
    default="h100",
    show_default=True,
    help="The engines' GPU; names such as H100-SXM work too.",
)
@assumption_options
@click.option(
    "--log",
    type=click.Path(allow_dash=True),
    help="A request log, as for `kvorum analyze`; replaces --prompt-tokens and both --reuse flags.",
)
@click.option("--tokenizer", metavar="NAME", help="Counts the tokens of --log exactly.")
@plot_option("the net saving against the number of shards")
@common_options
def command(
    *,
    model: str,
    plot: Path | None,
    as_json: bool,
    **flags: Any,  # noqa: ANN401  # the assumptions
) -> None:
    """Compare caches for MODEL: the engines' offload, and Kvorum on the GPU hosts or own nodes.

    MODEL is a Hugging Face name, a model directory or a config.json. No cluster is needed. Prices
    may be in any one currency.
    """
    check_limits(flags)
    for name in FROM_LOG if flags["log"] is not None else ():
        if is_given(name):
            option = flag_of(name)
            raise UsageError(f"--log and {option} are mutually exclusive", field=option)
    inputs = derive(read_checkpoint(model), flags)
    if plot:
        draw(inputs.workload, inputs.site, plot)
    result = summarize(inputs)
    print_result(as_json, result, describe(result))
