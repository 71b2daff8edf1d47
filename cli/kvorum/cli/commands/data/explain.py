"""`kvorum explain`: says why a prompt or a file misses."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

import click

from kvorum.cli.commands.data.options import NAMESPACE_DEFAULT
from kvorum.cli.commands.data.prompt_options import prompt_options, require_name_or_prompt
from kvorum.cli.options import acting_options
from kvorum.cli.output import print_result
from kvorum.client import Client
from kvorum.client.api.explain import Explanation, ReplicaView, explain
from kvorum.core.errors import NamespaceNotFoundError
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.errors import ExitCode, UsageError
from kvorum.tools.files import block_format
from kvorum.tools.files.local_io import TransferProgress
from kvorum.tools.files.store import FileStore
from kvorum.tools.prompts.keys import PromptHit
from kvorum.tools.prompts.prompt import Prompt
from kvorum.tools.text import Table, format_count, format_uptime

_CAUSES: Final = {
    "NO_NAMESPACE": (
        "This tenant has no such namespace: it was never created, or it was deleted.",
        "Check --namespace and the token against `kvorum namespace list`.",
    ),
    "TOO_SHORT": ("The prompt is shorter than one block, and only full blocks are cached.", ""),
    "NEVER_STORED": (
        "No replica has a record of this block.",
        (
            "Its key covers every earlier token, the cache salt, the adapter and the media: check "
            "that they equal the writer's, and that the writer's store was not refused."
        ),
    ),
    "EVICTED": (
        "The block was evicted to free memory, or to stay within a quota.",
        "Add memory or drives, raise the quota, or pin the prompt.",
    ),
    "EXPIRED": (
        "The block outlived the namespace's TTL.",
        "`kvorum namespace update` changes the TTL.",
    ),
    "INVALIDATED": ("The block was deleted, or its namespace was invalidated or recreated.", ""),
    "RESTARTED": (
        "The block was not stored since its replicas restarted, which empties their memory.",
        "Restart one node of a shard at a time, each when it is safe to stop, or add a cold tier.",
    ),
    "FORGOTTEN": (
        (
            "The replicas have removed more blocks than they keep records of. The block was "
            "probably evicted long ago."
        ),
        "Add memory, shards or a cold tier if prompts return after such a time.",
    ),
    "NODE_DOWN": ("The replicas that may hold the block do not respond.", "See `kvorum status`."),
    "MISPLACED": (
        "A node has the block, but a replica that should hold it did not yet.",
        "Repair copies it shortly; try again.",
    ),
    "OTHER_ZONE": (
        "Only another zone has the block, and fetching it costs more than recomputing it.",
        "Route a session to one zone, pin the prompt, or set the namespace to prefer latency.",
    ),
    "CHECKSUM": ("The block failed its checksum and was dropped.", "Check the node's hardware."),
    "STALE_EPOCH": ("The block's slot is moving to another shard.", "Try again."),
    "FINGERPRINT": ("The namespace was just recreated with another fingerprint.", ""),
    "DENIED": ("The token does not give access to the namespace.", ""),
}
"""The meaning of each cause, and what to do about it."""

_ON_HOSTS: Final = (
    "No host has this block, and this machine's host node has no record of it. Another host, if "
    "there is one, may have evicted it, restarted or left."
)
_HIT: Final = (
    "Every full block is cached now, perhaps by the request that missed. If a worker still misses, "
    "check its cache salt and lookup budget, and look for a slow node in `kvorum status`."
)


@click.command("explain")
@click.argument("name", required=False)
@prompt_options
@acting_options
def command(
    *, name: str | None, prompt: Prompt, connection: ConnectionOptions, as_json: bool
) -> int:
    """Say how much of a prompt, or of the file NAME, is cached, and why the rest is not.

    Exits with 3 unless every full block is cached. It does not run the prompt, and does not count
    as a use of the blocks. Without --url, the default namespace is that of files.
    """
    require_name_or_prompt(name, prompt)
    if name is not None and prompt.server is not None:
        raise UsageError(
            "--url does not apply to a name",
            field="NAME",
            hint=f"for a saved request, use --request {shlex.quote(name)}",
        )
    if prompt.has_request:
        prompt.require_server()
    elif prompt.server is None:
        prompt = replace(prompt, namespace=prompt.namespace or NAMESPACE_DEFAULT)
    tokens = 0
    try:
        if name is None:
            prompt = prompt.resolved(connection)
            tokens, hit = _explain_prompt(prompt, connection)
        else:
            with connection.files(str(prompt.namespace), create=False) as client:
                found = _explain_file(client, name, connection.timeout_s)
            hit = PromptHit(found, found.blocks_found * found.block_tokens)
    except NamespaceNotFoundError:
        if prompt.namespace is None:
            raise
        found = Explanation(block_tokens=0, blocks_total=0, blocks_found=0, cause="NO_NAMESPACE")
        hit = PromptHit(found, 0)
    print_result(as_json, _value(str(prompt.namespace), hit), "\n".join(_lines(name, tokens, hit)))
    return ExitCode.OK if hit.blocks.cause is None else ExitCode.NOT_FOUND


def _explain_prompt(prompt: Prompt, connection: ConnectionOptions) -> tuple[int, PromptHit]:
    """Return the length of a prompt too. A system prompt alone stands for the start of requests."""
    messages = prompt.request.messages
    is_prefix = messages is not None and all(one.get("role") != "user" for one in messages)
    with prompt.keys(connection) as keys:
        if prompt.tokens is not None:
            tokens = prompt.tokens
        elif is_prefix:
            tokens = prompt.prefixes(prompt.require_server().tokenize)[-1]
        else:
            tokens = prompt.require_server().tokenize(prompt.request)
        return len(tokens), keys.explain(tokens, is_prefix=is_prefix)


def _explain_file(client: Client, name: str, timeout_s: float) -> Explanation:
    """Explain the first incomplete chain of a named file."""
    tokens = block_format.name_tokens(name)
    found = client.run(explain(client.core, tokens, None))
    if found.cause is not None:
        return found
    record, _ = FileStore(client, timeout_s, TransferProgress("reading")).read_record(tokens)
    for extent, size in enumerate(() if record.shares else block_format.extent_sizes(record.size)):
        chain = block_format.extent_tokens(record.sha256, extent, size)
        if (part := client.run(explain(client.core, chain, None))).cause is not None:
            return part
    return found


def _value(namespace: str, hit: PromptHit) -> dict[str, Any]:
    found = hit.blocks
    return {
        "namespace": namespace,
        "cause": found.cause,
        "certain": found.is_certain,
        "explanation": _meaning(found),
        "block_tokens": found.block_tokens,
        "blocks_total": found.blocks_total,
        "blocks_found": found.blocks_found,
        "tokens_found": hit.tokens_found,
        "tokens_without_window": hit.tokens_without_window,
        "age_s": found.age_s,
        "later_blocks": found.later_blocks,
        "slot": found.slot,
        "shard": found.shard,
        "replicas": [
            {
                "node": one.node,
                "zone": one.zone,
                "home": one.is_home,
                "reason": None if one.reason is None else one.reason.name,
                "uptime_s": one.uptime_s,
                "restarted": one.restarted,
            }
            for one in found.replicas
        ],
    }


def _meaning(found: Explanation) -> str:
    if found.cause is None:
        return _HIT
    meaning, _ = _CAUSES.get(found.cause, ("", ""))
    if found.is_certain:
        return meaning
    if found.slot is None:  # the blocks of host nodes have no slot
        return _ON_HOSTS
    if found.cause == "NEVER_STORED":
        return f"{meaning} A node that is down may, and the strong tier keeps none of a removal."
    return f"{meaning} No record of it remains, so it may also never have been stored."


def _lines(name: str | None, tokens: int, hit: PromptHit) -> Iterator[str]:
    found, first = hit.blocks, hit.tokens_found + hit.tokens_without_window
    if name is None and found.block_tokens:
        blocks = format_count(found.blocks_total, "block")
        yield f"cached: {hit.tokens_found} of {tokens} tokens, {found.blocks_found} of {blocks}"
    if found.age_s is not None:
        yield f"newest block: stored {format_uptime(found.age_s)} ago"
    if hit.tokens_without_window:
        more = format_count(hit.tokens_without_window, "more token")
        yield f"unusable without a sliding window or recurrent state at their end: {more}"
    if found.slot is not None:
        what = name or f"tokens {first} to {first + found.block_tokens - 1}"
        if hit.lacks_only_window:
            what = f"the window or state at token {first}"
        yield f"first miss: {what}, in slot {found.slot} of shard {found.shard}"
    yield _meaning(found) if found.cause is None else f"cause: {found.cause}. {_meaning(found)}"
    if found.later_blocks:
        yield f"unusable without it: {format_count(found.later_blocks, 'later block')}"
    if advice := _CAUSES.get(found.cause or "", ("", ""))[1]:
        yield f"hint: {advice}"
    if found.replicas:
        columns = ("node", "zone", "role", "reports", "up for")
        rows = [_row(one) for one in found.replicas]
        yield "\n" + Table("Members of the shard", columns, rows, frozenset(columns)).plain()


def _row(one: ReplicaView) -> tuple[str, ...]:
    uptime = "-" if one.uptime_s is None else format_uptime(one.uptime_s)
    return (
        one.node,
        one.zone,
        "replica" if one.is_home else "other",
        "present" if one.reason is None else one.reason.name,
        uptime + (", restarted" if one.restarted else ""),
    )
