"""Entry point of `kvorum`: dispatches commands and turns errors into exit codes."""

from __future__ import annotations

import importlib
import logging
import os
import sys
from collections.abc import Sequence
from typing import Final, NoReturn

import click

from kvorum.cli.bytecode import leave_environment_to_its_owner
from kvorum.cli.groups import Group
from kvorum.cli.output import drop_failed_output, report
from kvorum.cli.parameters import quoting_inputs
from kvorum.tools.errors import ExitCode

# Imported lazily, so that a node does not load torch and `version` does not load gRPC.
COMMANDS: Final[dict[str, tuple[str, str]]] = {
    "up": ("kvorum.cli.commands.up", "Run a cluster on this machine, for one GPU host or a trial"),
    "init": (
        "kvorum.cli.commands.init",
        "Write a new cluster's files, and a bundle for each machine",
    ),
    "install": ("kvorum.cli.commands.install", "Install a bundle as systemd services"),
    "uninstall": ("kvorum.cli.commands.uninstall", "Remove those services, and keep their data"),
    "certs": (
        "kvorum.cli.commands.security.certs",
        "Issue and renew certificates, and replace the CA",
    ),
    "machines": ("kvorum.cli.commands.machines", "Replace or remove a machine"),
    "node": ("kvorum.cli.commands.node", "Run one cache node"),
    "host": ("kvorum.cli.commands.host", "Run the host node of a GPU host"),
    "edge": ("kvorum.cli.commands.edge", "Run one edge node"),
    "status": (
        "kvorum.cli.commands.status.command",
        "Show supplied tokens, nodes, health and fill",
    ),
    "health": ("kvorum.cli.commands.health", "Check whether nodes are ready or safe to stop"),
    "selftest": ("kvorum.cli.commands.data.selftest", "Store and fetch data on every shard"),
    "doctor": ("kvorum.cli.commands.doctor", "Check that this host can use a cluster"),
    "demo": (
        "kvorum.cli.commands.demo.command",
        "Serve a real model's KV from a three-zone cluster",
    ),
    "put": ("kvorum.cli.commands.data.put", "Store a file under a name or a token list"),
    "get": ("kvorum.cli.commands.data.get", "Read a file back, verified"),
    "lookup": (
        "kvorum.cli.commands.data.lookup",
        "Show what is stored under a name or a token list",
    ),
    "explain": ("kvorum.cli.commands.data.explain", "Say why a prompt misses, in any namespace"),
    "pin": ("kvorum.cli.commands.data.pin", "Protect a system prompt's KV from eviction"),
    "unpin": ("kvorum.cli.commands.data.unpin", "End a pin"),
    "pins": ("kvorum.cli.commands.data.pins", "List the pins, with their owners, sizes and ends"),
    "analyze": ("kvorum.cli.commands.analyze", "Find the prefix reuse in a log of requests"),
    "plan": ("kvorum.cli.commands.plan.command", "Estimate whether a cache pays, and its size"),
    "named": ("kvorum.cli.commands.data.named", "Read, write and watch named values"),
    "namespace": (
        "kvorum.cli.commands.admin.namespace",
        "List, change, invalidate and delete namespaces",
    ),
    "erase": ("kvorum.cli.commands.data.erase", "Delete the data of a user or a cache salt"),
    "quota": ("kvorum.cli.commands.admin.quota", "Show and set tenant quotas"),
    "prices": (
        "kvorum.cli.commands.admin.prices",
        "Show and set the prices of zone traffic and GPUs",
    ),
    "usage": ("kvorum.cli.commands.admin.usage", "Show usage and cost, and set prices"),
    "tenant": (
        "kvorum.cli.commands.security.tenant",
        "Add, list and remove tenants, and rotate tokens",
    ),
    "token": ("kvorum.cli.commands.security.token", "Rotate the admin and peer tokens"),
    "shards": ("kvorum.cli.commands.admin.shards", "List shards, and move slots between them"),
    "edges": ("kvorum.cli.commands.admin.edges", "List edge nodes, and offload reads to them"),
    "autoscale": ("kvorum.cli.commands.autoscale.command", "Scale the cluster with its load"),
    "controller": ("kvorum.cli.commands.controller", "Scale and roll out a cluster on Kubernetes"),
    "drain": ("kvorum.cli.commands.admin.drain", "Take a node out of service"),
    "readmit": (
        "kvorum.cli.commands.admin.readmit",
        "Readmit a node that lost its disk",
    ),
    "backup": ("kvorum.cli.commands.admin.backup", "Back up the strong tier, or verify a backup"),
    "restore": ("kvorum.cli.commands.admin.restore", "Restore a backup"),
    "bench": (
        "kvorum.cli.commands.bench.command",
        "Compare throughput and latency with other systems",
    ),
    "chaos": ("kvorum.cli.commands.chaos", "Inject faults into a cluster under load"),
    "check": ("kvorum.cli.commands.check", "Check recorded histories for consistency"),
    "version": ("kvorum.cli.commands.version", "Show version information"),
}
"""Each command's module, which defines `command`, and its help line."""

_SERVICES: Final = (["up"], ["node"], ["host"], ["edge"])
"""Their status says how they stopped, also if their log could not be written."""

_SECTIONS: Final = {
    "Get started": "up demo plan analyze doctor version",
    "Set up a cluster": "init install uninstall certs machines node host edge tenant token",
    "Inspect": "status health selftest explain usage",
    "Read and write data": "put get lookup named pin unpin pins",
    "Administer": "namespace erase quota prices shards edges drain readmit backup restore",
    "Scale": "autoscale controller",
    "Test": "bench chaos check",
}


class LazyGroup(Group):
    """A group that imports a command when it is called."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002  # as click
        """Return the names of all commands."""
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002  # as click
        """Import the command; None if there is none of that name."""
        if cmd_name not in COMMANDS:
            return None
        module, _ = COMMANDS[cmd_name]
        command = importlib.import_module(module).command
        if not isinstance(command, click.Command):
            raise TypeError(f"{module}.command is not a click command")
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002  # as click
        """Write the list of commands without importing them."""
        width = max(map(len, COMMANDS))
        for title, names in _SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(x.ljust(width), COMMANDS[x][1]) for x in names.split()])


@click.command(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
def group() -> None:
    """Kvorum: a distributed KV-tensor cache for LLM inference.

    Every command takes --json. Exit codes: 0 done, 1 failed, 2 bad usage or input, 3 not found,
    4 cluster unavailable, 130 interrupted.
    """


def run(args: Sequence[str]) -> int:
    """Run the command line `args`, without the program's name, and return the exit status."""
    own = args[: args.index("--")] if "--" in args else args
    as_json, debug = "--json" in own, "--debug" in own
    logging.basicConfig(
        format="%(asctime)s %(levelname)s %(name)s %(message)s",
        level=logging.DEBUG if debug else logging.ERROR,
    )
    try:
        # A command returns None or its exit code. Click's own `main` is avoided because it writes
        # to stderr on Ctrl-C.
        with group.make_context("kvorum", list(args)) as context, quoting_inputs(context):
            status = group.invoke(context)
    except click.exceptions.Exit as done:
        return done.exit_code
    except click.exceptions.NoArgsIsHelpError as error:
        error.show()
        return ExitCode.USAGE
    except (KeyboardInterrupt, click.Abort):
        print("kvorum: interrupted", file=sys.stderr)
        return ExitCode.INTERRUPTED
    except BrokenPipeError:
        # The reader closed the pipe, as `head` does; silence the final flush.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return ExitCode.BROKEN_PIPE
    except Exception as error:  # any error becomes one line and an exit code
        if debug:
            raise
        return report(error, as_json=as_json)
    return status if isinstance(status, int) else ExitCode.OK


def main() -> NoReturn:
    """Entry point of the installed program."""
    leave_environment_to_its_owner()
    status = run(sys.argv[1:])
    if sys.argv[1:2] in _SERVICES:
        drop_failed_output()
    sys.exit(status)


if __name__ == "__main__":
    main()
