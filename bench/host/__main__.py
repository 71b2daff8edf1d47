"""The CPU time per GB of a whole GPU host, by process and thread, and the rate that it allows.

It runs the vLLM connector's workers against host nodes; bench/README.md has the method. Without
vLLM, it restarts itself in `.venv/engines/vllm`. The exit status is 1 if a row has errors.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import click

from bench.host import report, results
from bench.host.shapes import SHAPES
from kvorum import native
from kvorum.core import limits
from tests import machine_lock
from tests.engines.environments import engine_environment, python_of


def _choices(flag: str, name: str, values: list[str]) -> Any:  # noqa: ANN401  # a decorator
    text = "Repeat it for several; all by default."
    kind = click.Choice(values)
    return click.option(flag, name, type=kind, multiple=True, default=values, help=text)


@click.command(help=__doc__)
@_choices("--shape", "shapes", [*SHAPES])
@_choices("--operation", "operations", [*results.OPERATIONS])
@_choices("--part", "parts", [*results.PARTS])
@click.option(
    "--tokens",
    "lengths",
    type=click.IntRange(limits.BLOCK_TOKENS_DEFAULT, 1 << 17),
    multiple=True,
    default=[1 << 15, 1 << 17],
    show_default=True,
    help="The length of a prompt in the serial part; repeat it for several.",
)
@click.option(
    "--real-mib",
    type=click.IntRange(256),
    default=1_024,
    show_default=True,
    help="The size of a prompt in the parts with real bytes.",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of tables.")
def main(*, real_mib: int, as_json: bool, **selected: Any) -> None:  # noqa: ANN401  # the other flags
    """Run the benchmark. Progress and errors go to stderr."""
    if not native.ENABLED:
        raise click.ClickException(f"the C module is required, but is {native.DESCRIPTION}")
    rows, started_s = [], time.monotonic()
    with contextlib.redirect_stdout(sys.stderr):  # vLLM logs to stdout
        from bench.host import measure  # noqa: PLC0415  # importing vLLM would delay --help

        for row in measure.rows(measure.Selection(**selected, real_bytes=real_mib << 20)):
            rows.append(row)
            outcome = "; ".join(row["errors"]) or "ok"
            print(f"{time.monotonic() - started_s:4.0f} s  {report.label(row)}: {outcome}")
    if as_json:
        routes = results.route_costs(rows)
        print(json.dumps({"parts": results.PARTS, "rows": rows, "routes": routes}, indent=2))
    else:
        print(report.describe(rows))
    if invalid := [report.label(row) for row in rows if row["errors"]]:
        raise click.ClickException(f"these rows have errors: {', '.join(invalid)}")


if __name__ == "__main__":
    if importlib.util.find_spec("vllm") is None:
        python = python_of("vllm")
        if Path(sys.executable) == python:
            sys.exit(f"{python} has no vLLM")
        os.execve(python, [python, "-m", "bench.host", *sys.argv[1:]], engine_environment())
    os.environ.update(engine_environment())
    machine_lock.acquire()
    main()
