"""`kvorum health`: liveness, readiness and "safe to stop", with reasons."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Sequence
from typing import Final

import click

from kvorum.cli.errors import ExitCode
from kvorum.cli.options import (
    ConnectionOptions,
    common_options,
    connection_options,
    observer_options,
    run_admin,
)
from kvorum.cli.output import print_result
from kvorum.cli.parameters import duration
from kvorum.client import AsyncAdmin, NodeHealth
from kvorum.core import error_fields
from kvorum.core.errors import DeadlineError, InvalidArgumentError, UnavailableError

_POLL_S: Final = 0.25
_WAIT_S_MAX: Final = 86_400.0


def reasons(node: NodeHealth) -> dict[str, tuple[str, ...]]:
    """Return why each check fails, by its name in JSON."""
    return {"live": node.not_live, "ready": node.not_ready, "safe_to_stop": node.not_safe_to_stop}


def passes(nodes: Sequence[NodeHealth], checks: Collection[str]) -> bool:
    """Return whether all nodes pass the named checks."""
    return not any(reasons(node)[check] for node in nodes for check in checks)


async def wait_for(
    admin: AsyncAdmin, names: Sequence[str], checks: Collection[str], wait_s: float
) -> list[NodeHealth]:
    """Return the nodes' health once they pass `checks`, or as it is after `wait_s`."""
    end_s = time.monotonic() + wait_s
    while True:
        is_last = time.monotonic() >= end_s
        try:
            nodes = await admin.health(*names)
        except (UnavailableError, DeadlineError):  # the only endpoint may be restarting
            if is_last:
                raise
        except InvalidArgumentError as error:  # the node may not have joined yet
            if is_last or error.field != error_fields.NODE:
                raise
        else:
            if is_last or passes(nodes, checks):
                return nodes
        await asyncio.sleep(_POLL_S)


def describe(node: NodeHealth, checks: Collection[str]) -> str:
    """Return a line with the results of `checks`, and one for each reason and cost."""
    shown = {check: why for check, why in reasons(node).items() if check in checks}
    results = [f"{'not ' if why else ''}{check.replace('_', ' ')}" for check, why in shown.items()]
    lines = dict.fromkeys(f"  {line}" for why in shown.values() for line in why)
    costs = [f"  note: {cost}" for cost in node.stop_costs] if "safe_to_stop" in shown else []
    return "\n".join([f"{node.node}: {', '.join(results)}", *lines, *costs])


@click.command("health")
@click.argument("names", metavar="[NODE]...", nargs=-1)
@click.option("--live", is_flag=True, help="Check that the node needs no restart.")
@click.option(
    "--ready", is_flag=True, help="Check that it votes, has a leader and has its copies back."
)
@click.option(
    "--safe-to-stop", is_flag=True, help="Check that the rest of its shard can do without it."
)
@click.option(
    "--wait",
    "wait_s",
    type=duration(0, _WAIT_S_MAX),
    default=0.0,
    help="Wait up to this long for the checks to pass, such as 10m.",
)
@connection_options
@observer_options
@common_options
def command(
    *,
    names: tuple[str, ...],
    wait_s: float,
    connection: ConnectionOptions,
    as_json: bool,
    **flags: bool,
) -> int:
    """Show whether nodes are live, ready and safe to stop, and why not.

    Checks every member, or the members and host nodes that are named. Exits with 1 if a selected
    check fails; without a flag, shows all three checks and selects readiness. For a rolling
    restart, for each NODE:

    \b
      kvorum health NODE --safe-to-stop --wait 10m
      (restart NODE)
      kvorum health NODE --ready --wait 10m
    """  # noqa: D301  # click needs a real backspace character
    selected = [check for check, is_set in flags.items() if is_set]
    checks = selected or ["ready"]
    nodes = run_admin(connection, lambda admin: wait_for(admin, names, checks, wait_s))
    value = [
        {
            "node": node.node,
            **{check: not why for check, why in reasons(node).items()},
            "reasons": {check: list(why) for check, why in reasons(node).items()},
            "stop_costs": list(node.stop_costs),
        }
        for node in nodes
    ]
    text = "\n".join(describe(node, selected or flags) for node in nodes)
    print_result(as_json, {"nodes": value}, text)
    return ExitCode.OK if passes(nodes, checks) else ExitCode.FAILURE
