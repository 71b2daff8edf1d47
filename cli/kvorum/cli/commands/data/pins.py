"""`kvorum pins`: lists all pinned prompts, whichever interface has pinned them."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import groupby
from typing import Any, Final

import click

from kvorum.cli.commands.data.prompt_options import namespace_option
from kvorum.cli.options import acting_options
from kvorum.cli.output import print_result
from kvorum.client import AsyncAdmin
from kvorum.client.ops.pins.tables import STORE_DEFAULT
from kvorum.tools.connection import ConnectionOptions, resolve_namespace, run_admin
from kvorum.tools.prompts.pins import PinInfo, PinSize, list_pins
from kvorum.tools.text import Table, format_size, format_uptime

store_option: Final = click.option("--store", help="Only the pins of the PromptStore of this name.")


@click.command("pins")
@namespace_option
@store_option
@acting_options
def command(
    *, namespace: str | None, store: str | None, connection: ConnectionOptions, as_json: bool
) -> None:
    """List the pins of commands, clients, applications, requests and shared contexts."""
    if namespace is not None:
        namespace = resolve_namespace(connection, namespace)
    pins = list_pins(connection, namespace, store, lambda _owner, _name: True)
    models = {x.namespace: list(x.names) for x in run_admin(connection, AsyncAdmin.models)}
    reports = [pin_report(pin) | {"models": models.get(pin.namespace, [])} for pin in pins]
    print_result(as_json, {"pins": reports}, "\n\n".join(_tables(pins, models)) or "no pins")


def pin_report(pin: PinInfo) -> dict[str, Any]:
    """Return the JSON form of a pin."""
    ends = None
    if pin.expires_at < math.inf:
        ends = datetime.fromtimestamp(pin.expires_at, UTC).isoformat(timespec="seconds")
    return {
        "namespace": pin.namespace,
        "store": pin.store,
        "name": pin.name,
        "owner": pin.owner,
        "blocks": pin.size.blocks,
        "pinned_blocks": pin.size.pinned,
        "single_copy": pin.size.single_copy,
        "bytes": pin.size.size_bytes,
        "ends": ends,
    }


def single_copy_text(size: PinSize) -> str:
    """Return a clause about the blocks that would not outlast their host, if there are any."""
    if not size.single_copy:
        return ""
    return f"; {size.single_copy} only on their host node until the members take them"


def _tables(pins: Sequence[PinInfo], models: dict[str, list[str]]) -> Iterator[str]:
    columns = ("name", "owner", "size", "blocks", "ends")
    for namespace, group in groupby(pins, lambda pin: pin.namespace):
        rows: list[tuple[str, ...]] = []
        for pin in group:
            size = pin.size
            blocks = f"{size.pinned} of {size.blocks}" if size.pinned < size.blocks else size.blocks
            left_s = max(0.0, pin.expires_at - time.time())
            ends = "never" if left_s == math.inf else f"in {format_uptime(left_s)}"
            owner = pin.owner if pin.store == STORE_DEFAULT else f"{pin.owner} (store {pin.store})"
            rows.append((pin.name, owner, format_size(size.size_bytes), str(blocks), ends))
        names = ", ".join(models.get(namespace, ()))
        title = f"{names} ({namespace})" if names else namespace
        yield f"{title}\n{Table(title, columns, rows, ('name', 'owner', 'ends')).plain()}"
