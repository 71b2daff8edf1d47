"""Commands that run by themselves and also have subcommands."""

from __future__ import annotations

import click
from click.core import ParameterSource

from kvorum.cli.errors import UsageError


def with_subcommands(default: click.Command, *subcommands: click.Command) -> click.Group:
    """Return a group that runs `default` unless a subcommand is named."""

    @click.pass_context
    def dispatch(context: click.Context, /, **flags: object) -> object:
        if context.invoked_subcommand is None and default.callback is not None:
            return default.callback(**flags)  # in this context, which knows each flag's source
        for parameter in default.params:
            if context.get_parameter_source(parameter.name or "") is ParameterSource.COMMANDLINE:
                raise UsageError(
                    f"{parameter.opts[0]} comes before the subcommand",
                    field=parameter.opts[0],
                    hint=f"put flags after `{context.invoked_subcommand}`",
                )
        return None

    return click.Group(
        default.name,
        subcommands,
        invoke_without_command=True,
        subcommand_metavar="[COMMAND]",
        callback=dispatch,
        params=default.params,
        help=default.help,
    )
