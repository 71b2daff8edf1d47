"""Every flag that takes a duration or a size uses the shared parsers."""

import click
import pytest

from kvorum.cli.main import group
from kvorum.cli.parameters import duration
from kvorum.core.errors import InvalidArgumentError


def parameters(command=group):
    yield from ((command.name, param) for param in command.params)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from parameters(command.get_command(context, name))


def test_no_duration_or_size_is_a_plain_number() -> None:
    plain = [
        (command, param.name)
        for command, param in parameters()
        if param.name.endswith(("_s", "_bytes"))
        and isinstance(param.type, click.types.FloatParamType | click.types.IntParamType)
    ]
    assert plain == []


def test_a_duration_is_checked_against_its_range() -> None:
    assert duration(5, 3_600).convert("1h", None, None) == 3_600
    for text in ("4s", "2h"):
        with pytest.raises(InvalidArgumentError, match="5 to 3600 s"):
            duration(5, 3_600).convert(text, None, None)
