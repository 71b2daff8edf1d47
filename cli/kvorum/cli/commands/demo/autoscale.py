"""The `kvorum demo autoscale` command."""

from __future__ import annotations

from pathlib import Path

import click

from kvorum.cli.output import common_options, print_progress, print_result
from kvorum.cli.plots import plot_option
from kvorum.tools.errors import ExitCode


@click.command("autoscale")
@plot_option("the load, the levels and the shards over time")
@common_options
def command(*, plot: Path | None, as_json: bool) -> int:
    """Drive a local cluster through the autoscaler's three levels and back, in about 3 minutes.

    Real clients read and write throughout. Nodes are rated for little bandwidth, and the
    autoscaler's cooldowns are shortened. Exits with 1 if a request fails or data is lost.
    """
    from kvorum.tools.demo.autoscale.runner import run_demo  # starts processes

    report = run_demo(print_progress)
    print_result(as_json, report.to_json(), report.to_text())
    if plot:
        report.plot(plot)
    return ExitCode.FAILURE if report.problems() else ExitCode.OK
