"""`kvorum node`: runs one cache node, with one flag for each `NodeConfig` setting."""

from __future__ import annotations

import inspect
import logging
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import MISSING, Field, fields
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from kvorum.cli.output import FunctionT, common_options, print_result, stacked, unless_output_fails
from kvorum.core.config.setting_scopes import NODE_SCOPES
from kvorum.core.config.settings import SIZE, SIZE_PER_S, declaration
from kvorum.core.limits import CLUSTER_FILE_CHARS_MAX
from kvorum.node.config import NodeConfig, environment_of, load_config
from kvorum.node.main import run
from kvorum.node.runtime.logs import use_json_logs
from kvorum.tools.errors import CommandError
from kvorum.tools.inputs import read_file
from kvorum.tools.local.watchdog import exit_time_s, start_watchdog
from kvorum.tools.text import flag_of, format_size

_METAVARS: Final = {"int": "NUMBER", "str": "TEXT", "bool": "BOOLEAN", "size_per_s": "RATE"}

_PAGE_REFERENCE: Final = re.compile(r" See docs/\S+\.md\.")

_LEVELS: Final = ("debug", "info", "warning", "error")
_FILE: Final = click.Path(path_type=Path)


def config_options(function: FunctionT, role: str) -> FunctionT:
    """Add a flag for every setting; one that is not given is None."""
    described = descriptions(NodeConfig)
    for setting in reversed(fields(NodeConfig)):
        function = click.option(
            flag_of(setting.name),
            setting.name,
            metavar=_metavar(setting),
            help=_help(setting, described[setting.name]),
            hidden=role not in NODE_SCOPES[setting.name].roles,
        )(function)
    return function


def _metavar(setting: Field[Any]) -> str:
    kind = declaration(setting).kind.name
    return _METAVARS.get(kind, kind.upper())


def descriptions(cls: type) -> Mapping[str, str]:
    """Return each entry of the `Attributes:` section of a class docstring, as one line."""
    _, _, section = inspect.cleandoc(cls.__doc__ or "").partition("Attributes:\n")
    section = section.partition("\n\n")[0]
    entries = re.findall(r"^ {4}(\w+): (.+(?:\n {8}.+)*)", section, re.MULTILINE)
    return {name: " ".join(text.split()) for name, text in entries}


def _help(setting: Field[Any], description: str) -> str:
    # Only the reference page links to other pages: an installation has none.
    description = _PAGE_REFERENCE.sub("", description)
    text = description[0].upper() + description[1:].removesuffix(".") + "."
    if setting.default not in (MISSING, ""):
        is_size = declaration(setting).kind in (SIZE, SIZE_PER_S)
        default = format_size(setting.default) if is_size else setting.default
        if isinstance(default, bool):
            default = str(default).lower()
        text += f" Default: {default}."
    return f"{text} [{environment_of(setting.name)}]"


def node_options(function: FunctionT, role: str) -> FunctionT:
    """Add the flags of a node. The help omits the settings that its role ignores."""
    return stacked(
        click.option(
            "--cluster",
            type=_FILE,
            envvar="KVORUM_CLUSTER",
            metavar="FILE",
            help="The cluster file; not needed with --join. [KVORUM_CLUSTER]",
        ),
        click.option(
            "--settings",
            type=_FILE,
            envvar="KVORUM_SETTINGS",
            metavar="FILE",
            help="A TOML file of the settings below. [KVORUM_SETTINGS]",
        ),
        click.option(
            "--log-level",
            type=click.Choice(_LEVELS),
            envvar="KVORUM_LOG_LEVEL",
            default="info",
            show_default=True,
            help="Level of the log on stderr. [KVORUM_LOG_LEVEL]",
        ),
        click.option(
            "--parent-pid", type=int, help="Exit when this process is no longer the node's parent."
        ),
        click.option(
            "--log-bytes-max",
            type=click.IntRange(min=1024),
            help="Keep the log below this size, if stderr is a file opened for reading and "
            "appending.",
        ),
        partial(config_options, role=role),
        common_options,
    )(function)


@click.command("node")
@partial(node_options, role="member")
def command(**options: Any) -> None:  # noqa: ANN401  # see `node_options`
    """Run one cache node until SIGTERM or Ctrl-C, then drain it.

    Prints "ready NAME ADDRESS" once it is serving. A node that is not in the cluster file needs
    --zone, --shard and --address, and serves once its shard has a node in every zone. Exits with 1
    if the drain could not write its blocks to its drives.
    """
    serve(**options)


def serve(  # noqa: PLR0913  # one argument per flag
    *,
    edge: bool = False,
    host: bool = False,
    load: Callable[[Mapping[str, object], Mapping[str, str], str], NodeConfig] = load_config,
    cluster: Path | None,
    settings: Path | None,
    log_level: str,
    parent_pid: int | None,
    log_bytes_max: int | None,
    as_json: bool,
    **flags: str | None,
) -> None:
    """Run a node with the values of `node_options`."""
    if not logging.getLogger().isEnabledFor(logging.DEBUG):
        logging.getLogger().setLevel(log_level.upper())
    settings_text = read_file(settings, "--settings") if settings else ""
    load_settings = partial(load, flags, os.environ, settings_text)
    config = load_settings() if edge or host else None
    if config is not None and config.join and config.host_token_file:
        cluster = None  # KVORUM_CLUSTER may be set for other commands
    cluster_text = read_file(cluster, "--cluster", CLUSTER_FILE_CHARS_MAX) if cluster else None
    config = config or load_settings()  # a member reports a missing cluster file first
    start_watchdog(parent_pid, log_bytes_max, exit_time_s(config))
    if config.log_format == "json":
        use_json_logs(config.name, "control")

    def ready(name: str, address: str) -> None:
        value = {"ready": True, "name": name, "address": address}
        with unless_output_fails():  # its file may be on a full disk
            print_result(as_json, value, f"ready {name} {address}")

    unsaved = run(config, cluster_text, ready=ready, cluster_path=cluster, edge=edge, host=host)
    if unsaved:
        raise CommandError(f"{config.name} has stopped, but {unsaved}")
