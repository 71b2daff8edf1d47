"""The `kvorum autoscale` command."""

from __future__ import annotations

from kvorum.cli.commands.autoscale import advise, run, simulate
from kvorum.cli.groups import with_subcommands

command = with_subcommands(run.run, run.status, advise.command, simulate.command, run.reset)
