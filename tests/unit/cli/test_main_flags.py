"""The flags of `kvorum node` are its settings."""

from __future__ import annotations

import importlib
from dataclasses import fields

import click

from kvorum.cli.commands.node import descriptions
from kvorum.cli.main import COMMANDS
from kvorum.node.config import NodeConfig, environment_of
from kvorum.tools.text import flag_of

SETTINGS = {field.name for field in fields(NodeConfig)}


def command(name: str) -> click.Command:
    found = importlib.import_module(COMMANDS[name][0]).command
    assert isinstance(found, click.Command)
    return found


def test_every_node_setting_has_a_flag_with_help_text() -> None:
    options = {option.name: option for option in command("node").params}
    assert set(options) >= SETTINGS
    for name in SETTINGS:
        option = options[name]
        assert isinstance(option, click.Option)
        assert option.opts == [flag_of(name)]
        assert option.help is not None
        assert environment_of(name) in option.help


def test_descriptions_join_lines_and_stop_at_the_section() -> None:
    class Sample:
        """Something.

        Attributes:
            one: first
                and more.
            two: second.

        Raises:
            ValueError: never.
        """

    assert descriptions(Sample) == {"one": "first and more.", "two": "second."}
