"""`kvorum selftest`: stores and fetches data on every shard and both tiers."""

from __future__ import annotations

import contextlib
import itertools
import secrets
import signal
from functools import partial
from typing import Final

import click

from kvorum.cli.backup.retry import retried
from kvorum.cli.commands.health import describe, wait_for
from kvorum.cli.errors import CommandError
from kvorum.cli.files.block_format import BLOCK_TOKENS, FINGERPRINT
from kvorum.cli.options import Connection, common_options, connection_options, run_admin
from kvorum.cli.output import format_count, print_result
from kvorum.cli.parameters import duration
from kvorum.client import AsyncAdmin, AsyncClient, ClientSettings, NamespacePolicy, Tier
from kvorum.client.metadata import ClusterMetadata
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.tokens import token_array

_BLOCK_BYTES: Final = 64 << 10
_WAIT_S_MAX: Final = 3_600.0
_TTL_S: Final = 600.0
"""Removes the blocks of a run that was killed."""


@click.command("selftest")
@click.option(
    "--wait",
    "wait_s",
    type=duration(0, _WAIT_S_MAX),
    default="2m",
    show_default=True,
    help="Wait up to this long for all nodes to be ready.",
)
@connection_options
@common_options
def command(*, wait_s: float, connection: Connection, as_json: bool) -> None:
    """Store a block on every shard and both tiers, read it back and compare it.

    Needs only a worker's credentials. Uses two temporary namespaces, named selftest-*, and deletes
    them. Fails if a node does not become ready.
    """
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that it cleans up
    try:
        nodes, shards = run_admin(connection, lambda admin: run(admin, connection, wait_s))
    finally:
        signal.signal(signal.SIGTERM, before)
    lines = [
        f"{format_count(nodes, 'node')} ready",
        *(f"{tier} tier: verified {format_count(len(shards[tier]), 'shard')}" for tier in Tier),
        "selftest passed",
    ]
    print_result(as_json, {"nodes": nodes, "shards": shards}, "\n".join(lines))


async def run(
    admin: AsyncAdmin, connection: Connection, wait_s: float
) -> tuple[int, dict[str, list[int]]]:
    """Return the number of nodes, and the shards that were verified on each tier."""
    nodes = await wait_for(admin, (), ["ready"], wait_s)
    if unready := [" ".join(describe(one, ["ready"]).split()) for one in nodes if one.not_ready]:
        raise CommandError(
            f"{len(unready)} of {len(nodes)} nodes not ready after {wait_s:g} s: "
            + "; ".join(unready)
        )
    return len(nodes), {tier: await _check_tier(admin, connection, tier) for tier in Tier}


async def _check_tier(admin: AsyncAdmin, connection: Connection, tier: Tier) -> list[int]:
    name, timeout_s = f"selftest-{tier}-{secrets.token_hex(4)}", connection.timeout_s
    client = AsyncClient(
        connection.endpoints,
        namespace=name,
        fingerprint=FINGERPRINT,
        zone=connection.zone,
        token=connection.token,
        tls=connection.tls(),
        policy=NamespacePolicy(tier=tier, ttl_s=_TTL_S),
        settings=ClientSettings(call_deadline_s=timeout_s, report_usage=False),
    )
    try:
        async with client:
            prompts = _prompts(await retried(lambda _: _connect(client, timeout_s), timeout_s))
            for shard, tokens in prompts.items():
                data = secrets.token_bytes(_BLOCK_BYTES)
                try:
                    await retried(partial(_round_trip, client, tokens, data, timeout_s), timeout_s)
                except KvorumError as error:
                    raise CommandError(f"{tier} tier, shard {shard}: {error}") from error
    except BaseException:
        with contextlib.suppress(KvorumError):  # report the first error
            await admin.delete(name)
        raise
    await retried(lambda _: admin.delete(name), timeout_s)
    return sorted(prompts)


async def _connect(client: AsyncClient, timeout_s: float) -> ClusterMetadata:
    await client.connect(timeout_s)
    if (meta := client.operations.meta) is None:
        raise UnavailableError("lost the connection to the cluster", field="endpoints")
    return meta


def _prompts(meta: ClusterMetadata) -> dict[int, list[int]]:
    """Return a one-block prompt for each shard that owns slots."""
    found: dict[int, list[int]] = {}
    candidates = ([token] * BLOCK_TOKENS for token in itertools.count())
    shards = len(meta.map.slots.counts())
    while len(found) < shards:
        tokens = next(candidates)
        found.setdefault(meta.map.shard_of(meta.chain(token_array(tokens)).slot(0)), tokens)
    return found


async def _round_trip(
    client: AsyncClient, tokens: list[int], data: bytes, timeout_s: float, _attempt: int
) -> None:
    if errors := (await client.store(tokens, [data], deadline_s=timeout_s)).errors:
        raise errors[0]
    hit = await client.lookup(tokens, budget_s=timeout_s)
    fetched = await client.fetch(hit, deadline_s=timeout_s)
    if not fetched:
        raise UnavailableError(f"the stored block is missing: {hit.reason or fetched.reason}")
    if bytes(fetched.blocks[0]) != data:
        raise CommandError(f"the block fetched from {client.namespace} differs from the stored one")
