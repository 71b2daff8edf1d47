"""The flags that give the autoscaler's settings."""

from __future__ import annotations

import functools
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from kvorum.cli.output import FunctionT
from kvorum.core.errors import shown
from kvorum.tools.errors import UsageError
from kvorum.tools.inputs import read_file

if TYPE_CHECKING:
    from kvorum.autoscaler.settings import AutoscalerSettings


def settings_flags(function: FunctionT) -> FunctionT:
    """Add `--settings` and `--set`, passed as `settings_file` and `assignments`."""
    function = click.option(
        "--set",
        "assignments",
        multiple=True,
        metavar="NAME=VALUE",
        help="Override an autoscaler setting, such as control.shards_max=8; repeatable.",
    )(function)
    return click.option(
        "--settings",
        "settings_file",
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="A TOML file of autoscaler settings.",
    )(function)


def settings_options(function: FunctionT) -> FunctionT:
    """Add `--settings` and `--set`, passed to the command as `settings`."""

    @settings_flags
    @functools.wraps(function)
    def wrapped(settings_file: Path | None, assignments: Sequence[str], **flags: object) -> object:
        return function(settings=read_settings(settings_file, assignments), **flags)

    return wrapped  # type: ignore[return-value]  # click calls it with the flags' names


def read_settings(
    file: Path | None,
    assignments: Sequence[str],
    fixed: Mapping[str, str] | None = None,
    defaults: Mapping[str, object] | None = None,
) -> AutoscalerSettings:
    """Return the settings from the flags and the environment; `fixed` overrides both."""
    from kvorum.autoscaler.settings import load_settings  # noqa: PLC0415  # not for plain `up`

    flags = {}
    for text in assignments:
        name, separator, value = text.partition("=")
        if not separator:
            raise UsageError(f"invalid setting {shown(text)}", field="--set", limit="NAME=VALUE")
        flags[name.strip()] = value
    text = read_file(file, "--settings") if file else ""
    return load_settings(text, os.environ, flags | dict(fixed or {}), defaults)
