"""The `kvorum demo` command."""

from __future__ import annotations

import click

from kvorum.cli.commands.demo.autoscale import command as autoscale
from kvorum.cli.commands.demo.views import plain_view, rich_view
from kvorum.cli.groups import with_subcommands
from kvorum.cli.output import common_options, is_terminal, print_json, print_progress
from kvorum.cli.parameters import duration
from kvorum.core.limits import CALL_S_MAX
from kvorum.tools.demo import model
from kvorum.tools.errors import ExitCode


class _ModelName(click.Choice[str]):
    """Accepts any name; the choices are the short names that the shell completes."""

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:  # noqa: ARG002  # click's signature
        return value


@click.command("demo")
@click.option(
    "--model",
    "model_name",
    type=_ModelName([*model.ALIASES, model.TINY]),
    metavar="NAME",
    default=model.REAL,
    show_default=True,
    help="A Hugging Face model name, a directory, or 'tiny' (random weights, no download).",
)
@click.option("--short", is_flag=True, help="Fewer questions and shorter answers.")
@click.option(
    "--seed",
    type=click.IntRange(0),
    default=1,
    show_default=True,
    help="Selects, per question, whether plain or cached generation runs first.",
)
@click.option(
    "--lookup-budget",
    "lookup_budget_s",
    type=duration(0.001, CALL_S_MAX),
    help="Fixed time limit for a lookup, instead of the client's default.",
)
@common_options
def _serve_model(
    model_name: str, short: bool, seed: int, lookup_budget_s: float | None, as_json: bool
) -> int:
    """Serve a real model's KV from a three-zone cluster, and kill a zone.

    Two worker processes answer the questions of a customer-service script. Every question is
    generated plainly and with the cache; the output must be the same. Exits with 1 if it is not,
    or if too few tokens came from the cache. Timings do not affect the exit code.
    """
    from kvorum.tools.demo.runner import DemoOptions, run_demo  # starts processes

    options = DemoOptions(model=model_name, short=short, seed=seed, lookup_budget_s=lookup_budget_s)
    report = run_demo(options, progress=print_progress)
    if as_json:
        print_json(report.to_json())
    elif is_terminal():
        from rich.console import Console  # only a terminal needs rich

        console = Console(highlight=False)
        console.print(rich_view(report, console.width))
    else:
        print(plain_view(report))
    return ExitCode.OK if report.passed else ExitCode.FAILURE


command = with_subcommands(_serve_model, autoscale)
