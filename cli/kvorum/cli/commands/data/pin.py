"""`kvorum pin`: protects the KV of a system prompt, or of another prefix, from eviction."""

from __future__ import annotations

import math
from typing import Final

import click

from kvorum.cli.commands.data.pins import pin_report, single_copy_text
from kvorum.cli.commands.data.prompt_options import SOURCES, prompt_options
from kvorum.cli.options import acting_options
from kvorum.cli.output import print_result
from kvorum.cli.parameters import Parsed, duration
from kvorum.client.ops.pins.tables import STORE_DEFAULT
from kvorum.core.validation import check_name
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.errors import UsageError
from kvorum.tools.prompts import pins
from kvorum.tools.prompts.prompt import Prompt
from kvorum.tools.text import format_count, format_size

_NAME: Final = Parsed("name", check_name)
_TTL_S_MAX: Final = 10 * 365 * 86_400


@click.command("pin")
@prompt_options
@click.option(
    "--with-turns",
    is_flag=True,
    help="Also pin the request's messages before a last one from the user, its documents, or the "
    "prompt of a completion. No erasure of a user removes them.",
)
@click.option(
    "--name",
    type=_NAME,
    help="It replaces the owner's earlier pin of this name. By default, the name is that of the "
    "file with a digest of the prefix.",
)
@click.option(
    "--owner",
    type=_NAME,
    default=pins.OWNER_DEFAULT,
    show_default=True,
    help="Who needs the pin. Each owner has its own names.",
)
@click.option(
    "--ttl", "ttl_s", type=duration(1, _TTL_S_MAX), help="End the pin after this time, such as 12h."
)
@click.option(
    "--store",
    default=STORE_DEFAULT,
    show_default=True,
    help="Name of the PromptStore that records the pin. Engines use the default.",
)
@acting_options
def command(  # noqa: PLR0913  # one for each flag
    *,
    prompt: Prompt,
    with_turns: bool,
    name: str | None,
    owner: str,
    ttl_s: float | None,
    store: str,
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """Protect the KV of a system prompt, or of another prefix, from eviction.

    Of a chat request, it pins the tools and the leading system messages. The server at --url runs
    a few requests of one token, which find the prefix and store its KV.
    """
    if prompt.has_request:
        prompt.require_server()
    elif prompt.tokens is None:
        raise UsageError("the prefix is missing", field="--request", limit=SOURCES)
    whole = prompt
    if not with_turns:
        prompt = prompt.without_turns()
    omits_turns = prompt.digest() != whole.digest()
    name = name or pins.default_name(prompt)
    prompt = prompt.resolved(connection)
    with prompt.keys(connection) as keys, pins.open_store(connection, store) as opened:
        pin, tokens = pins.pin(
            opened, keys, prompt, owner=owner, name=name, ttl_s=ttl_s or math.inf
        )
    size = f"{format_size(pin.size.size_bytes)} in {format_count(pin.size.blocks, 'block')}"
    text = f"pinned {name}: {tokens} tokens, {size}{single_copy_text(pin.size)}"
    report = pin_report(pin) | {"tokens": tokens}
    if omits_turns:
        text += "; without the request's turns, which need --with-turns"
    if ttl_s:
        text += f"; it ends at {report['ends']}"
    print_result(as_json, report, text)
