"""Gives `kvorum plan` the costs that `python -m bench.host --json` has written to FILES.

Afterwards, `make docs` updates the figures in the documentation.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import TextIO

import click

from bench.host import report, results
from kvorum.tools.plan import rates


def table_of(rows: list[results.Row]) -> str:
    """Return the text of the plan's table; raise if the rows are invalid or incomplete."""
    if invalid := [report.label(row) for row in rows if row["errors"]]:
        raise click.ClickException(f"these rows have errors: {', '.join(invalid)}")
    routes = results.route_costs(rows)
    if missing := [route for route in rates.Route if route not in routes]:
        raise click.ClickException(f"these routes lack rows: {', '.join(missing)}")
    entries = []
    for route, entry in routes.items():
        lines = [f'    "{name}": {json.dumps(value)}' for name, value in entry.items()]
        entries.append(f'  "{route}": {{\n' + ",\n".join(lines) + "\n  }")
    return "{\n" + ",\n".join(entries) + "\n}\n"


@click.command(help=__doc__)
@click.argument("files", type=click.File(), nargs=-1, required=True)
def main(files: tuple[TextIO, ...]) -> None:
    """Write the table. The files may be runs of different shapes or parts."""
    rows = [row for file in files for row in json.load(file)["rows"]]
    path = Path(rates.__file__).with_name(rates.COSTS_FILE)
    path.write_text(table_of(rows))
    print(f"wrote {path}")


if __name__ == "__main__":
    main()
