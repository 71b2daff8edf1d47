"""The commands that run, inspect and reset the autoscaler."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

import click
from google.protobuf.json_format import MessageToDict

from kvorum.autoscaler import service
from kvorum.autoscaler.settings import ACTUATORS
from kvorum.cli.commands.autoscale.options import read_settings, settings_flags
from kvorum.cli.options import admin_options
from kvorum.cli.output import print_result
from kvorum.cli.signals import until_signal
from kvorum.node.runtime.logs import use_json_logs
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import ExitCode
from kvorum.tools.local.watchdog import start_watchdog
from kvorum.v1.autoscaler_pb2 import AutoscalerState
from kvorum.v1.autoscaler_state import STATE_POLICY, decode_state


@click.command("autoscale")
@click.option(
    "--actuator",
    type=click.Choice(ACTUATORS),
    help="What starts and stops nodes; overrides the settings. Default: dry-run.",
)
@settings_flags
@click.option("--parent-pid", type=int, help="Exit when this process is no longer the parent.")
@admin_options
def run(
    *,
    actuator: str | None,
    settings_file: Path | None,
    assignments: Sequence[str],
    parent_pid: int | None,
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """Scale the cluster with its load, until Ctrl-C or SIGTERM.

    Decisions are logged to stderr, as JSON with --json. Of several autoscalers, one is active and
    the others stand by.
    """
    settings = read_settings(settings_file, assignments, {"actuator": actuator} if actuator else {})
    chosen = service.make_actuator(settings)
    start_watchdog(parent_pid, None)
    log = logging.getLogger("kvorum.autoscaler")
    log.setLevel(min(log.getEffectiveLevel(), logging.INFO))
    if as_json:
        use_json_logs("", "autoscaler")
    log.info("starting: actuator=%s", settings.actuator)
    run_admin(connection, lambda admin: until_signal(service.run(admin, settings, chosen)))


@click.command("status")
@admin_options
def status(*, connection: ConnectionOptions, as_json: bool) -> int:
    """Show the autoscaler's signals and latest decisions. Exits with 3 if none has run."""
    state = decode_state(run_admin(connection, lambda admin: admin.policies.get(STATE_POLICY)))
    if state is None:
        print_result(as_json, {"autoscaler": None}, "no autoscaler has run")
        return ExitCode.NOT_FOUND
    value = MessageToDict(
        state, always_print_fields_with_no_presence=True, preserving_proto_field_name=True
    )
    value["decision_counts"] = dict(state.decision_counts)  # as numbers
    del value["controller"], value["settings"]
    print_result(as_json, {"autoscaler": value}, _described(state))
    return ExitCode.OK


@click.command("reset")
@admin_options
def reset(*, connection: ConnectionOptions, as_json: bool) -> None:
    """After the autoscaler was stopped, end its offload and tuning and delete its state."""
    run_admin(connection, service.reset)
    print_result(
        as_json, {"reset": True}, "the offload and the tuning have ended; the state is deleted"
    )


def _host_lines(signals: Mapping[str, float]) -> list[str]:
    if "host_memory_gain" not in signals:
        return []
    memory, disk = signals["host_memory_gain"], signals["host_disk_gain"]
    gains = f"+{memory:.1%} with twice the memory, +{disk:.1%} with more disk"
    return [f"local hit ratio of the hosts: {gains}; see `kvorum autoscale advise`"]


def _described(state: AutoscalerState) -> str:
    age_s = max(time.time() - state.unix_s, 0)
    stopped = ": it is not running" if age_s > 4 * state.interval_s + 15 else ""
    lines = [
        f"{state.holder} ({state.actuator}), last step {age_s:.0f} s ago{stopped}",
        f"level {state.level}: {state.reason}",
        f"desired: shards {state.shards}, edge nodes {state.edges}, offload {state.offload:.0%}",
        *([f"resize: {state.progress}"] if state.progress else []),
        *([f"error: {state.error}"] if state.error else []),
        *_host_lines(state.signals),
        "signals:",
        *(f"  {name:<30} {value:.4g}" for name, value in sorted(state.signals.items())),
        "decisions:" if state.decisions else "no decisions yet",
        *(
            f"  {datetime.fromtimestamp(one.unix_s, UTC):%F %T}Z  level {one.level}  "
            f"{one.action}: {one.reason}"
            for one in state.decisions
        ),
    ]
    return "\n".join(lines)
