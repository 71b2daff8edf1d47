"""The `kvorum chaos list` and `kvorum chaos run` commands."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any, Final

import click

from kvorum.cli.groups import Group
from kvorum.cli.options import mounted_token, tenant_token
from kvorum.cli.output import common_options, is_terminal, print_json, print_result
from kvorum.cli.parameters import SIZE, duration
from kvorum.cli.plots import plot_option
from kvorum.core.errors import TooLargeError
from kvorum.core.validation import check_name
from kvorum.tools.chaos.report import TROUBLES_MAX, ChaosReport
from kvorum.tools.chaos.runner import (
    Release,
    RunPlan,
    check_machine,
    output_directory,
    run_on_existing_cluster,
    run_on_local_cluster,
    run_on_release,
)
from kvorum.tools.chaos.scenarios import SCENARIOS, Scenario
from kvorum.tools.chaos.target_cluster import TargetCluster, missing
from kvorum.tools.chaos.target_release import ReleaseTarget
from kvorum.tools.chaos.workloads.eventual import BLOCKS_MAX
from kvorum.tools.errors import ExitCode, FileError, UsageError, file_errors
from kvorum.tools.inputs import read_file
from kvorum.tools.text import Table

DURATION_S_MIN: Final = 5.0
DURATION_S_MAX: Final = 3_600.0
_DURATION: Final = duration(DURATION_S_MIN, DURATION_S_MAX)

_BUSY: Final = 2.0
"""Load average per core above which timings are unreliable."""
_STYLES: Final = {"holds": "green", "DOES NOT HOLD": "bold red"}


@click.group("chaos", cls=Group)
def command() -> None:
    """Inject faults into a cluster under load and check the outcome."""


@command.command("list")
@common_options
def show_list(*, as_json: bool) -> None:
    """List the scenarios, and which of them can run here."""
    rows = [_described(scenario) for scenario in SCENARIOS.values()]
    print_result(as_json, {"scenarios": rows}, _listed(rows))


@command.command("run")
@click.argument("scenario", type=click.Choice(list(SCENARIOS)), metavar="SCENARIO")
@click.option(
    "--duration",
    "duration_s",
    type=_DURATION,
    default="60s",
    show_default=True,
    help="How long clients run, such as 90s or 5m; the fault lasts about a third of it.",
)
@click.option(
    "--fault",
    "fault_s",
    type=_DURATION,
    help="How long the fault lasts instead; the run is extended as needed.",
)
@click.option(
    "--blocks",
    type=click.IntRange(0, BLOCKS_MAX),
    default=0,
    show_default=True,
    help="Additional small blocks to store during the fault.",
)
@click.option("--seed", type=int, default=1, show_default=True, help="Selects the affected nodes.")
@click.option(
    "--shards", type=int, default=1, show_default=True, help="Nodes per zone in the test cluster."
)
@click.option(
    "--disk",
    type=SIZE.with_field("disk"),
    help="Give the test cluster's nodes a cold tier of this size, and arenas that are always full.",
)
@click.option(
    "--report",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Write the JSON report to this file.",
)
@plot_option("the timeline")
@click.option(
    "--log-dir",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Keep the nodes' logs and the clients' histories here.",
)
@click.option(
    "--cluster",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Target the running cluster of this cluster file instead of a test cluster.",
)
@click.option(
    "--release",
    metavar="NAME",
    help="With --cluster: the Helm release that runs it, whose pods are deleted. "
    "Certificates come from KVORUM_TLS_CA, KVORUM_TLS_CERT and KVORUM_TLS_KEY.",
)
@click.option(
    "--kube-namespace",
    metavar="NAME",
    help="The release's namespace; by default that of the service account or kubeconfig context.",
)
@click.option(
    "--permit-faults", is_flag=True, help="Confirm fault injection; required with --cluster."
)
@click.option("--token", envvar="KVORUM_TOKEN", help="With --cluster: the tenant's token.")
@common_options
def run(  # noqa: PLR0913  # click gives each flag as an argument
    *,
    scenario: str,
    duration_s: float,
    fault_s: float | None,
    blocks: int,
    seed: int,
    shards: int,
    disk: int | None,
    report: Path | None,
    plot: Path | None,
    log_dir: Path | None,
    cluster: Path | None,
    release: str | None,
    kube_namespace: str | None,
    permit_faults: bool,
    token: str | None,
    as_json: bool,
) -> int:
    """Run SCENARIO and exit with 1 unless all its criteria hold.

    Starts a three-zone cluster on this machine unless --cluster is given. `kvorum chaos list`
    describes the scenarios.
    """
    chosen = SCENARIOS[scenario]
    if report is not None:
        _check_report_path(report)
    helm = _release(release, kube_namespace, cluster)
    if cluster is not None and not permit_faults:
        raise UsageError(
            f"{scenario} would inject faults into a running cluster",
            field="--permit-faults",
            hint="pass --permit-faults to confirm",
        )
    if cluster is not None and disk is not None:
        raise UsageError("--disk is for a test cluster", field="--disk", hint="omit --cluster")
    check_machine(chosen)
    with output_directory(log_dir) as directory:
        plan = RunPlan(duration_s, seed, directory, _print_progress, fault_s, blocks)
        if cluster is None:
            outcome = run_on_local_cluster(chosen, plan, shards, disk or 0)
        elif helm is None:
            outcome = run_on_existing_cluster(chosen, plan, cluster, tenant_token(token))
        else:
            token = tenant_token(token) or mounted_token()
            outcome = run_on_release(chosen, plan, cluster, token, helm)
    if report is not None:
        with file_errors("write", "--report", report):
            report.write_text(json.dumps(outcome.as_json(), indent=2) + "\n", encoding="utf-8")
    if plot is not None:
        from kvorum.tools.chaos import report as plots  # noqa: PLC0415  # an extra

        plots.draw(outcome, plot)
    if as_json:
        print_json(outcome.as_json())
    else:
        _show(outcome)
    return ExitCode.OK if outcome.passed else ExitCode.FAILURE


def _release(name: str | None, namespace: str | None, cluster: Path | None) -> Release | None:
    if name is None:
        if namespace is not None:
            raise UsageError("--kube-namespace needs --release", field="--release")
        return None
    if cluster is None:
        raise UsageError(
            "--release needs the release's cluster file",
            field="--cluster",
            hint="it is the key cluster.toml of the Secret NAME-cluster",
        )
    if namespace is not None:
        check_name(namespace, "--kube-namespace")
    return Release(check_name(name, "--release"), namespace)


def _described(scenario: Scenario) -> dict[str, Any]:
    reasons = [why for need in sorted(scenario.needs) if (why := missing(need))]
    return {
        "scenario": scenario.name,
        "summary": scenario.summary,
        "given": scenario.needs <= TargetCluster.abilities,
        "release": scenario.needs <= ReleaseTarget.abilities,
        "missing": reasons[0] if reasons else None,
    }


def _listed(rows: list[dict[str, Any]]) -> str:
    columns = ("scenario", "with --cluster", "with --release", "what happens")
    lines: list[tuple[str, ...]] = [
        (
            row["scenario"],
            "yes" if row["given"] else "no",
            "yes" if row["release"] else "no",
            row["summary"]
            + (f" (not on this machine: {row['missing']})" if row["missing"] else ""),
        )
        for row in rows
    ]
    return Table("scenarios", columns, lines, left=columns).plain()


def _print_progress(what: str) -> None:
    """Print progress if stderr is a terminal."""
    if sys.stderr.isatty():
        print(what, file=sys.stderr, flush=True)


def _check_report_path(path: Path) -> None:
    if not path.parent.is_dir():
        raise FileError(f"{path.parent} is not a directory", field="--report")
    if path.is_file() and path.stat().st_size and not _is_report(path):
        raise FileError(
            f"{path} exists, and is not an earlier report",
            field="--report",
            hint="choose another name, or delete it",
        )


def _is_report(path: Path) -> bool:
    try:
        value = json.loads(read_file(path, "--report"))
    except (FileError, TooLargeError, ValueError, RecursionError):
        return False
    return isinstance(value, dict) and value.keys() >= {"scenario", "passed", "criteria"}


def _show(outcome: ChaosReport) -> None:
    tables = (outcome.phases(), outcome.verdicts())
    if is_terminal():
        from rich.console import Console  # noqa: PLC0415  # only a terminal needs rich

        console = Console(highlight=False)
        for table in tables:
            console.print(table.rich(_STYLES))
    else:
        for table in tables:
            print(f"{table.title}\n{table.plain()}\n")
    for error, count in outcome.errors.items():
        print(f"{count} times {error}")
    for trouble in outcome.troubles[:TROUBLES_MAX]:
        print(f"violation: {trouble}")
    if outcome.load_per_core > _BUSY:
        print(f"load average {outcome.load_per_core:.0f} per core: timings are unreliable")
    print(f"{outcome.scenario}: {'passed' if outcome.passed else 'FAILED'}", flush=True)
