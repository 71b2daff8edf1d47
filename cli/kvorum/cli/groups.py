"""Commands that have subcommands."""

from __future__ import annotations

import difflib

import click
from click.core import ParameterSource

from kvorum.core.errors import shown
from kvorum.tools.errors import UsageError


class Group(click.Group):
    """Suggests a command for a misspelled one. Click 8.2 does not, nor later ones if it is lazy."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Return the command that `args` starts with; raises `click.UsageError` if unknown."""
        names = self.list_commands(ctx)
        if args[0] in names or args[0].startswith("-"):
            return super().resolve_command(ctx, args)
        message = f"No such command {shown(args[0])}."
        if similar := difflib.get_close_matches(args[0].lower(), names):
            message += f" Did you mean {' or '.join(map(repr, similar))}?"
        raise click.UsageError(message, ctx)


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

    return Group(
        default.name,
        subcommands,
        invoke_without_command=True,
        subcommand_metavar="[COMMAND]",
        callback=dispatch,
        params=default.params,
        help=default.help,
    )
