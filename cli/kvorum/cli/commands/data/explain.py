"""`kvorum explain`: says why a prompt or a file misses."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import click

from kvorum.cli.commands.data.options import FileAddress, file_options
from kvorum.cli.options import acting_options, common_options, connection_options
from kvorum.cli.output import print_result
from kvorum.client import Client, KeyExtras
from kvorum.client.api.explain import Explanation, ReplicaView, explain
from kvorum.core.errors import NamespaceNotFoundError
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.errors import ExitCode
from kvorum.tools.files import block_format
from kvorum.tools.files.block_format import TokenArray
from kvorum.tools.files.local_io import TransferProgress
from kvorum.tools.files.store import FileStore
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
        "Add memory, shards or a cold tier, raise the quota, or pin the prompt.",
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
    "No host node that serves has this block. Only this machine's was asked why, so another may "
    "have evicted it, restarted or left."
)
_HIT: Final = (
    "Every full block is cached. If a worker still misses, check its fingerprint, cache salt and "
    "lookup budget, and look for a slow node in `kvorum status`."
)


@click.command("explain")
@click.argument("name", required=False)
@file_options
@connection_options
@acting_options
@common_options
def command(
    *, name: str | None, naming: FileAddress, connection: ConnectionOptions, as_json: bool
) -> int:
    """Say why a token list, or the file NAME, misses. Works in any namespace of the tenant.

    Exits with 3 unless every full block is cached. It does not count as a use of the blocks.
    """
    key = naming.key(name, "NAME")
    try:
        with connection.for_key(naming.namespace, key) as client:
            found = _explain(client, key, naming.extras, connection.timeout_s)
    except NamespaceNotFoundError:
        found = Explanation(block_tokens=0, blocks_total=0, blocks_found=0, cause="NO_NAMESPACE")
    print_result(as_json, _value(naming.namespace, found), "\n".join(_lines(key, found)))
    return ExitCode.OK if found.cause is None else ExitCode.NOT_FOUND


def _explain(
    client: Client, key: str | TokenArray, extras: KeyExtras | None, timeout_s: float
) -> Explanation:
    """Explain a prompt, or the first incomplete chain of a named file."""
    if not isinstance(key, str):
        return client.run(explain(client.core, key, extras))
    tokens = block_format.name_tokens(key)
    found = client.run(explain(client.core, tokens, None))
    if found.cause is not None:
        return found
    record, _ = FileStore(client, timeout_s, TransferProgress("reading")).read_record(tokens)
    for extent, size in enumerate(() if record.shares else block_format.extent_sizes(record.size)):
        chain = block_format.extent_tokens(record.sha256, extent, size)
        if (part := client.run(explain(client.core, chain, None))).cause is not None:
            return part
    return found


def _value(namespace: str, found: Explanation) -> dict[str, Any]:
    return {
        "namespace": namespace,
        "cause": found.cause,
        "certain": found.is_certain,
        "explanation": _meaning(found),
        "block_tokens": found.block_tokens,
        "blocks_total": found.blocks_total,
        "blocks_found": found.blocks_found,
        "tokens_found": found.blocks_found * found.block_tokens,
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


def _lines(key: str | TokenArray, found: Explanation) -> Iterator[str]:
    first = found.blocks_found * found.block_tokens
    if not isinstance(key, str) and found.block_tokens:
        blocks = format_count(found.blocks_total, "block")
        yield f"cached: {first} of {key.size} tokens, {found.blocks_found} of {blocks}"
    if found.slot is not None:
        what = (
            key if isinstance(key, str) else f"tokens {first} to {first + found.block_tokens - 1}"
        )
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
