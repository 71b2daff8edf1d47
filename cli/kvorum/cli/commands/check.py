"""`kvorum check`: checks recorded client histories for consistency violations."""

from __future__ import annotations

from pathlib import Path

import click

from kvorum.cli.output import common_options, print_result
from kvorum.client.history import Report, read_histories
from kvorum.client.history.check import judge
from kvorum.client.history.linearizability import STEPS_MAX
from kvorum.tools.errors import ExitCode, file_errors
from kvorum.tools.text import format_count


@click.command("check")
@click.argument(
    "files",
    nargs=-1,
    required=True,
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    metavar="FILE...",
)
@click.option(
    "--steps",
    type=click.IntRange(1),
    default=STEPS_MAX,
    show_default=True,
    help="Search steps per key before it counts as undecided.",
)
@common_options
def command(files: tuple[Path, ...], steps: int, as_json: bool) -> int:
    """Check recorded client histories for consistency violations.

    Pass the files of all clients of a run together. Exits with 0 only if the files are complete,
    have operations, and every key was decided and is consistent.
    """
    with file_errors("read", "FILE"):
        history = read_histories(files)
    report = judge(history, steps)
    print_result(as_json, report.as_json(), _text(report))
    return ExitCode.OK if report.ok else ExitCode.FAILURE


def _text(report: Report) -> str:
    verdict = "holds" if report.ok else "does not hold" if report.violated else "is not decided"
    done = format_count(report.operations, "operation")
    lines = [f"{done} on {format_count(report.keys, 'key')}: the history {verdict}"]
    for violation in report.violations:
        lines.append(f"  {violation.key}: {violation.kind}")
        for operation in violation.operations:
            end = "" if operation.complete_ns is None else str(operation.complete_ns)
            lines.append(
                f"    {operation.client} {operation.invoke_ns}-{end} {operation.op} "
                f"{operation.digest or '-'} version {operation.version} {operation.outcome}"
            )
    if report.violated > len(report.violations):
        lines.append(f"  and {report.violated - len(report.violations)} more")
    lines += [f"  {key}: gave up" for key in report.gave_up]
    return "\n".join(lines)
