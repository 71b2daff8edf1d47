"""The `kvorum bench` command."""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from kvorum.cli.options import connection_options
from kvorum.cli.output import is_terminal, print_json, print_progress, print_result
from kvorum.cli.parameters import is_on_command_line
from kvorum.cli.plots import plot_option
from kvorum.tools.bench import ratios
from kvorum.tools.bench.installation import Installation
from kvorum.tools.bench.results import (
    CLIENTS_DEFAULT,
    CLIENTS_MAX,
    SHAPES,
    SIZES,
    Cell,
    Load,
    block_label,
)
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.errors import ExitCode, UsageError
from kvorum.tools.processes import interrupted_by

if TYPE_CHECKING:
    from kvorum.tools.bench.runner import Benchmark, BenchResult
    from kvorum.tools.bench.targets import TargetResult
    from kvorum.tools.text import Table

ROUNDS_DEFAULT: Final = 5
ROUNDS_MAX: Final = 1_000
SYSTEMS: Final = ("kvorum", "socket", "redis", "memcached", "mooncake", "memcpy")
_TENSOR: Final = "kvorum_tensor"
"""Kvorum with strided tensors. It needs --prompts, and is measured only if it is named."""
PATHS: Final = ("grpc", "tcp", "tls", "unix", "shm_copy", "shm_view", "memory")
_SIZE_NAMES: Final = {block_label(size, 1).replace(" ", ""): size for size in SIZES}
_PROMPT_TOKENS: Final = 4_096
_BLOCK_FLAGS: Final = ("sizes", "clients", "crc", "control_load", "plot")
_LOCAL_FLAGS: Final = (
    *_BLOCK_FLAGS, "systems", "paths", "baseline", "shared_cores", "prompts", "check",
)  # fmt: skip
_CRC: Final = {"both": (True, False), "on": (True,), "off": (False,)}


@click.command("bench")
@click.option(
    "--system",
    "systems",
    multiple=True,
    type=click.Choice((*SYSTEMS, _TENSOR)),
    help=f"Only these systems. With --prompts, {_TENSOR} is Kvorum with an engine's tensors.",
)
@click.option(
    "--path", "paths", multiple=True, type=click.Choice(PATHS), help="Only these transports."
)
@click.option(
    "--size",
    "sizes",
    multiple=True,
    type=click.Choice(list(_SIZE_NAMES)),
    help="Only blocks of these sizes.",
)
@click.option(
    "--clients",
    multiple=True,
    type=click.IntRange(1, CLIENTS_MAX),
    help="Concurrent clients.  [default: 1 and 2]",
)
@click.option(
    "--crc",
    type=click.Choice(list(_CRC)),
    default="both",
    show_default=True,
    help="Whether readers check a CRC-32C.",
)
@click.option(
    "--rounds",
    type=click.IntRange(1, ROUNDS_MAX),
    default=ROUNDS_DEFAULT,
    show_default=True,
    help="Measured rounds, after one warm-up round.",
)
@click.option(
    "--baseline",
    type=click.Path(path_type=Path),
    metavar="PYTHON",
    help="Also measure the Kvorum of this interpreter or virtual environment, and show the ratios.",
)
@click.option(
    "--quick", is_flag=True, help="Make a quarter of the calls, or use a quarter of the tokens."
)
@click.option("--prompts", is_flag=True, help="Measure whole prompts, with one and two copies.")
@click.option("--shared-cores", is_flag=True, help="Do not pin clients and servers to cores.")
@click.option("--control-load", is_flag=True, help="Keep Kvorum's control plane busy meanwhile.")
@click.option("--check", is_flag=True, help="Exit with 1 if a performance target is missed.")
@plot_option("the throughput")
@partial(connection_options, optional=True)
def command(  # noqa: PLR0913  # one per flag
    *,
    systems: tuple[str, ...],
    paths: tuple[str, ...],
    sizes: tuple[str, ...],
    clients: tuple[int, ...],
    crc: str,
    rounds: int,
    baseline: Path | None,
    quick: bool,
    prompts: bool,
    shared_cores: bool,
    control_load: bool,
    check: bool,
    plot: Path | None,
    connection: ConnectionOptions | None,
    as_json: bool,
) -> int:
    """Compare Kvorum's throughput and latency with other systems.

    Starts each system on loopback: Kvorum with each transport, a raw socket, Redis, memcached,
    Mooncake and memcpy. The path `tls` is TCP with mutual TLS 1.3. Rounds are interleaved and
    medians are shown. `put_full` is a put into a full arena.

    With `--endpoints`, measures a running cluster from this host instead: whole prompts with one
    and two copies, in temporary namespaces. This can evict up to 512 MiB from each node. It
    takes the connection flags, `--rounds`, `--quick` and `--json`.
    """
    if connection is not None:
        return _measure_cluster(connection, rounds, quick=quick, as_json=as_json)
    from kvorum.cli.commands.bench import report as plots  # noqa: PLC0415  # only this command needs it
    from kvorum.tools.bench.runner import Benchmark, BenchPlan  # noqa: PLC0415  # as above
    from kvorum.tools.bench.targets import check_targets  # noqa: PLC0415  # as above

    create = partial(
        Benchmark,
        progress=print_progress,
        is_separated=not shared_cores,
        baseline=Installation.at(baseline) if baseline else None,
    )
    if prompts:
        with_paths = partial(create, paths=paths or ("tcp", "tls"))
        return _compare_prompts(
            with_paths, systems or SYSTEMS, rounds, quick=quick, check=check, as_json=as_json
        )
    if _TENSOR in systems:
        raise UsageError(f"--system {_TENSOR} needs --prompts", field="--system")
    wanted = sorted(set(clients)) or list(CLIENTS_DEFAULT)
    plan = BenchPlan(
        cells=_cells(sizes, wanted, _CRC[crc], quick=quick),
        lookups=wanted,
        rounds=rounds,
        quick=quick,
        load=Load.CONTROL if control_load else Load.NONE,
        evicts=True,
    )
    run = create(systems or SYSTEMS, paths).run(plan)
    if not run.subjects:
        raise UsageError(_skip_reasons(run), field="--system")
    judged = check_targets(run.rows, run.absent, has_baseline=run.has_baseline) if check else []
    if plot is not None:
        plots.draw(run.rows, run.subjects, plot)
    if as_json:
        print_json(
            {
                "rounds": rounds,
                "machine": run.machine,
                "rows": [row.to_json() for row in run.rows],
                "skipped": [asdict(each) for each in run.skipped],
                "check": [asdict(verdict) for verdict in judged],
                "over_baseline": ratios.to_json(ratios.speedups(run.rows, ratios.BASELINE)),
            }
        )
    else:
        _show(run, judged)
    is_good = not run.failed and all(verdict.holds is not False for verdict in judged)
    return ExitCode.OK if is_good else ExitCode.FAILURE


def _reject_flags(names: Sequence[str], other: str) -> None:
    for flag in click.get_current_context().command.params:
        if flag.name in names and is_on_command_line(flag.name or ""):
            raise UsageError(f"{flag.opts[0]} cannot be used with {other}", field=flag.opts[0])


def _compare_prompts(
    create: Callable[[Sequence[str]], Benchmark],
    systems: Sequence[str],
    rounds: int,
    *,
    quick: bool,
    check: bool,
    as_json: bool,
) -> int:
    from kvorum.cli.commands.bench import report  # noqa: PLC0415  # only this form needs it
    from kvorum.tools.bench import prompts  # noqa: PLC0415  # only this form needs it
    from kvorum.tools.bench.runner import BenchPlan  # noqa: PLC0415  # as above
    from kvorum.tools.bench.servers.launch import REPLICATED  # noqa: PLC0415  # as above
    from kvorum.tools.bench.targets import check_prompt_targets  # noqa: PLC0415  # as above

    _reject_flags(_BLOCK_FLAGS, "--prompts")
    plan = partial(
        BenchPlan, cells=prompts.cells(quick=quick), lookups=(), rounds=rounds, evicts=True
    )
    one = create(systems).run(plan())
    if not one.subjects:
        raise UsageError(_skip_reasons(one), field="--system")
    two = create([name for name in systems if name in REPLICATED]).run(plan(copies=2))
    rows = sorted(prompts.row_of(row, n) for n, run in ((1, one), (2, two)) for row in run.rows)
    skipped = dict.fromkeys(one.skipped + two.skipped)
    over_baseline = prompts.speedups(rows, ratios.BASELINE)
    absent = one.absent + two.absent
    judged = check_prompt_targets(rows, absent, has_baseline=one.has_baseline) if check else []
    value = {
        "rounds": rounds,
        "machine": one.machine,
        "prompts": [row._asdict() for row in rows],
        "skipped": list(map(asdict, skipped)),
        "check": [asdict(verdict) for verdict in judged],
        "over_baseline": prompts.ratios_to_json(over_baseline),
    }
    tables = _filled(
        [prompts.table(rows), prompts.ratio_table(over_baseline), report.verdicts(judged)]
    )
    texts = [f"{table.title}\n{table.plain()}" for table in tables]
    notes = [f"skipped {each.system} {each.path}: {each.reason}" for each in skipped]
    print_result(as_json, value, "\n".join(("\n\n".join(texts), *notes)))
    is_missed = any(verdict.holds is False for verdict in judged)
    return ExitCode.FAILURE if one.failed or two.failed or is_missed else ExitCode.OK


def _measure_cluster(
    connection: ConnectionOptions, rounds: int, *, quick: bool, as_json: bool
) -> int:
    from kvorum.tools.bench import cluster  # noqa: PLC0415  # only this form needs it

    _reject_flags(_LOCAL_FLAGS, "--endpoints")
    tokens = _PROMPT_TOKENS // 4 if quick else _PROMPT_TOKENS
    with interrupted_by(signal.SIGTERM):
        rows = cluster.measure(connection, tokens, rounds, print_progress)
    table, value = cluster.table(rows), {"rounds": rounds, "prompts": list(map(asdict, rows))}
    print_result(as_json, value, f"{table.title}\n{table.plain()}")
    return ExitCode.OK


def _cells(
    sizes: Sequence[str], clients: Sequence[int], crc: Sequence[bool], *, quick: bool
) -> list[Cell]:
    only = {_SIZE_NAMES[name] for name in sizes} or set(SIZES)
    return [
        Cell(size_bytes=size, count=count, clients=number, crc=checked, quick=quick)
        for size, count in SHAPES
        if size in only
        for number in clients
        for checked in crc
    ]


def _skip_reasons(run: BenchResult) -> str:
    reasons = "; ".join(f"{each.system} {each.path}: {each.reason}" for each in run.skipped)
    return f"nothing to measure: {reasons or 'no system has such a path'}"


def _show(run: BenchResult, judged: Sequence[TargetResult]) -> None:
    from kvorum.cli.commands.bench import report  # noqa: PLC0415  # not needed for JSON

    others = [report.lookups(run.rows), report.over_baseline(run.rows), report.verdicts(judged)]
    if is_terminal():
        from rich.console import Console  # noqa: PLC0415  # only a terminal needs rich

        console = Console(highlight=False)
        styles = {report.BROKEN: "bold red", report.NOT_MEASURED: "red", report.HOLDS: "green"}
        groups = report.groups(run.subjects, console.width)
        for table in _filled([*(report.rates(run.rows, group) for group in groups), *others]):
            console.print(table.fitted(console.width, report.DISPENSABLE).rich(styles))
    else:
        for table in _filled([report.rates(run.rows, run.subjects), *others]):
            print(f"{table.title}\n{table.plain()}\n")
    for each in run.skipped:
        print(f"skipped {each.system} {each.path}: {each.reason}")
    print(", ".join(f"{name}: {value}" for name, value in run.machine.items()))


def _filled(tables: Sequence[Table]) -> list[Table]:
    return [table for table in tables if table.rows]
