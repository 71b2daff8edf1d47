"""`kvorum unpin`: ends a pin, given its name or its prompt."""

from __future__ import annotations

import contextlib

import click

from kvorum.cli.commands.data.pins import pin_report, store_option
from kvorum.cli.commands.data.prompt_options import prompt_options, require_name_or_prompt
from kvorum.cli.options import acting_options
from kvorum.cli.output import print_result
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.errors import UsageError
from kvorum.tools.prompts.pins import list_pins, unpin
from kvorum.tools.prompts.prompt import Prompt


@click.command("unpin")
@click.argument("name", required=False)
@prompt_options
@click.option("--owner", help="As `kvorum pins` shows it; needed if several have such a pin.")
@store_option
@acting_options
def command(
    *,
    name: str | None,
    prompt: Prompt,
    owner: str | None,
    store: str | None,
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """End the pin NAME, or the one that `kvorum pin` has made of a prompt without --name.

    Blocks that another pin needs stay pinned. --url or --namespace is needed only if several
    models have such a pin.
    """
    require_name_or_prompt(name, prompt)
    whole = without_turns = f"-{prompt.digest()}"
    with contextlib.suppress(UsageError):  # such a request is only ever pinned whole
        without_turns = f"-{prompt.without_turns().digest()}"

    def is_selected(its_owner: str, its_name: str) -> bool:
        is_named = its_name.endswith((whole, without_turns)) if name is None else its_name == name
        return is_named and owner in (None, its_owner)

    if prompt.namespace or prompt.server:
        prompt = prompt.resolved(connection)
    pins = list_pins(connection, prompt.namespace, store, is_selected)
    # If the request was pinned with its turns, the pin of its system prompt is another one.
    pins = [pin for pin in pins if pin.name.endswith(whole)] or pins
    unpin(connection, pins)
    text = "\n".join(f"unpinned {pin.name} of {pin.owner}" for pin in pins)
    print_result(as_json, {"unpinned": [pin_report(pin) for pin in pins]}, text)
