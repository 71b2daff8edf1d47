"""`kvorum lookup`: reports what is stored under a name or a token list, without reading it."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import click

from kvorum.cli.commands.data.options import FileAddress, file_options
from kvorum.cli.commands.data.prompt_options import token_prompt
from kvorum.cli.options import acting_options
from kvorum.cli.output import print_result
from kvorum.client import Client, KeyExtras, MissReason
from kvorum.core.errors import NamespaceNotFoundError
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.errors import ExitCode, NotFoundError
from kvorum.tools.files import block_format
from kvorum.tools.files.block_format import BLOCK_TOKENS, TokenArray
from kvorum.tools.files.local_io import TransferProgress
from kvorum.tools.files.store import FileStore, blocks_there, miss_error
from kvorum.tools.prompts.keys import PromptKeys
from kvorum.tools.text import format_count, format_size


@dataclass(slots=True)
class LookupSummary:
    """The combined result of looking up one or more chains.

    Attributes:
        blocks: blocks found, up to each chain's first miss.
        blocks_total: full blocks looked up.
        size: size of the blocks found.
        zones: blocks held by each zone.
        reason: the first miss reason, if any.
        block_tokens: the namespace's tokens per block.
    """

    blocks: int = 0
    blocks_total: int = 0
    size: int = 0
    zones: dict[str, int] = field(default_factory=dict)
    reason: MissReason | None = None
    block_tokens: int = BLOCK_TOKENS

    def add_lookup(
        self, client: Client, tokens: TokenArray, timeout_s: float, extras: KeyExtras | None = None
    ) -> None:
        """Look up one chain and add its result."""
        self.blocks_total += tokens.size // self.block_tokens
        hit = client.lookup(tokens, extras=extras, budget_s=timeout_s, lease_s=0.0)
        self.blocks += len(hit.blocks)
        self.size += sum(block.size_bytes for block in hit.blocks)
        self.reason = self.reason or hit.reason
        for stat in client.stat(tokens[: hit.tokens], extras=extras) if hit else ():
            for zone in stat.zones:
                self.zones[zone] = self.zones.get(zone, 0) + 1

    def raise_if_unknown(self) -> None:
        """Raise a `KvorumError` if the miss was a cluster failure and not a real absence."""
        error = miss_error(self.reason, blocks_there(self.blocks, self.blocks_total))
        if not isinstance(error, NotFoundError):
            raise error


@click.command("lookup")
@click.argument("name", required=False)
@file_options
@acting_options
def command(
    *, name: str | None, naming: FileAddress, connection: ConnectionOptions, as_json: bool
) -> int:
    """Show the stored prefix, its zones and size, and the miss reason for NAME or a token list.

    Exits with 3 if nothing is found, or if a named file is incomplete.
    """
    key = naming.key(name, "NAME")
    found = LookupSummary()
    record_size: int | None = None
    try:
        if isinstance(key, str):
            with connection.files(naming.namespace, create=False) as client:
                record_size = _lookup_name(client, key, connection.timeout_s, found)
        else:
            with token_prompt(naming).resolved(connection).keys(connection) as keys:
                _lookup_tokens(keys, key, connection.timeout_s, found)
    except NamespaceNotFoundError:
        found.blocks_total = 1 if isinstance(key, str) else block_format.full_blocks(key)
        found.reason = MissReason.NEVER_STORED
    whole = found.blocks == found.blocks_total
    good = whole if isinstance(key, str) else found.blocks > 0
    if not good:
        found.raise_if_unknown()
    value: dict[str, Any] = {"namespace": naming.namespace, "found": good, **_named(key, found)}
    if record_size is not None:
        value["bytes"] = record_size
    value |= {
        "blocks_found": found.blocks,
        "blocks_total": found.blocks_total,
        "stored_bytes": found.size,
        "zones": found.zones,
        "reason": found.reason.name if found.reason else None,
    }
    print_result(as_json, value, _text(key, found, good))
    return ExitCode.OK if good else ExitCode.NOT_FOUND


def _lookup_tokens(
    keys: PromptKeys, tokens: TokenArray, timeout_s: float, found: LookupSummary
) -> None:
    """Look up a prefix as the engines of its namespace would."""
    found.block_tokens = keys.step_tokens
    block_format.full_blocks(tokens, found.block_tokens)
    if not keys.has_rows:
        found.add_lookup(keys.client, tokens, timeout_s, keys.extras)
        return
    ids = tokens.tolist()
    hit = keys.explain(ids, is_prefix=True)
    found.blocks = hit.tokens_found // found.block_tokens
    found.blocks_total = keys.hit_end(len(ids)) // found.block_tokens
    stats = keys.chains.stat(keys.of(ids))
    if found.blocks < found.blocks_total:
        found.reason = next((x.reason for x in stats if x.reason), MissReason.NEVER_STORED)
        stats = keys.chains.stat(keys.of(ids[: hit.tokens_found]))
    found.size = sum(stat.size_bytes for stat in stats)
    zones = Counter(zone for stat in stats for zone in stat.zones)
    found.zones = {zone: count * found.blocks // len(stats) for zone, count in zones.items()}


def _lookup_name(client: Client, name: str, timeout_s: float, found: LookupSummary) -> int | None:
    """Look up a name and the extents of its file; return the file's size if the name is there."""
    tokens = block_format.name_tokens(name)
    found.add_lookup(client, tokens, timeout_s)
    if not found.blocks:
        return None
    record, _ = FileStore(client, timeout_s, TransferProgress("reading")).read_record(tokens)
    if not record.shares:
        for extent, size in enumerate(block_format.extent_sizes(record.size)):
            found.add_lookup(
                client, block_format.extent_tokens(record.sha256, extent, size), timeout_s
            )
    return record.size


def _named(key: str | TokenArray, found: LookupSummary) -> dict[str, Any]:
    if isinstance(key, str):
        return {"name": key}
    return {"tokens": int(key.size), "tokens_found": found.blocks * found.block_tokens}


def _text(key: str | TokenArray, found: LookupSummary, good: bool) -> str:
    what = (
        key if isinstance(key, str) else f"{found.blocks * found.block_tokens} of {key.size} tokens"
    )
    total = format_count(found.blocks_total, "block")
    parts = [
        f"{what}: {found.blocks} of {total}, {format_size(found.size)}",
        *(f"zone {zone} holds {count}" for zone, count in sorted(found.zones.items())),
    ]
    if found.reason is not None:
        parts.append(f"the next is missing: {found.reason.name}")
    return ("found " if good else "not found ") + "; ".join(parts)
