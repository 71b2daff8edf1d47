"""`kvorum version`: prints the versions of Kvorum and its main dependencies."""

from __future__ import annotations

import platform
from importlib import metadata

import click

from kvorum import native
from kvorum.cli.output import common_options, print_result
from kvorum.core.limits import PROTOCOL_VERSION


@click.command("version")
@common_options
def command(as_json: bool) -> None:
    """Show the versions of Kvorum and its main dependencies, and whether the C module is in use."""
    value = {
        "kvorum": metadata.version("kvorum"),
        "protocol": PROTOCOL_VERSION,
        "python": platform.python_version(),
        "grpcio": metadata.version("grpcio"),
        "numpy": metadata.version("numpy"),
        "platform": platform.platform(),
        "data_path": "native" if native.ENABLED else "python",
        "native": native.DESCRIPTION,
    }
    text = "\n".join(f"{name:<9} {what}" for name, what in value.items())
    print_result(as_json, value, text)
