"""Stores and fetches data on every shard and both tiers."""

from __future__ import annotations

import contextlib
import itertools
import secrets
from collections.abc import AsyncIterator
from functools import partial
from typing import Final, NamedTuple

from kvorum.client import AsyncAdmin, AsyncClient, ClientSettings, Locality, NamespacePolicy, Tier
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.tokens import token_array
from kvorum.tools.backup.retry import retried
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.errors import CommandError
from kvorum.tools.files.block_format import BLOCK_TOKENS, FINGERPRINT
from kvorum.tools.health import describe, wait_for

_BLOCK_BYTES: Final = 64 << 10
_TTL_S: Final = 600.0
"""Removes the blocks of a run that was killed."""


class HostRoute(NamedTuple):
    """The host node that this machine uses, and the transport of a fetch from it."""

    name: str
    transport: str


class Verified(NamedTuple):
    """The number of members, the shards of each tier, and the host node if any serves."""

    nodes: int
    shards: dict[str, list[int]]
    host: HostRoute | None


async def run(admin: AsyncAdmin, connection: ConnectionOptions, wait_s: float) -> Verified:
    """Run the test, and raise if it fails."""
    nodes = await wait_for(admin, (), ["ready"], wait_s)
    if unready := [" ".join(describe(one, ["ready"]).split()) for one in nodes if one.not_ready]:
        raise CommandError(
            f"{len(unready)} of {len(nodes)} nodes not ready after {wait_s:g} s: "
            + "; ".join(unready)
        )
    shards = {tier.value: await _check_tier(admin, connection, tier) for tier in Tier}
    has_hosts = any(not host.problem for host in await admin.hosts())
    return Verified(len(nodes), shards, await _check_host(admin, connection) if has_hosts else None)


async def _check_tier(admin: AsyncAdmin, connection: ConnectionOptions, tier: Tier) -> list[int]:
    policy = NamespacePolicy(tier=tier, ttl_s=_TTL_S)
    async with _temporary_namespace(admin, connection, policy) as (client, meta):
        prompts = _prompts(meta)
        for shard, tokens in prompts.items():
            await _verify(client, tokens, connection.timeout_s, f"{tier} tier, shard {shard}")
    return sorted(prompts)


async def _check_host(admin: AsyncAdmin, connection: ConnectionOptions) -> HostRoute | None:
    policy = NamespacePolicy(locality=Locality.HOST, ttl_s=_TTL_S)
    async with _temporary_namespace(admin, connection, policy) as (client, meta):
        if meta.members_only:
            return None
        if meta.home is None:
            raise CommandError(
                "the cluster has host nodes, but this machine reaches none",
                hint="open their ports, and check that their certificates cover their addresses",
            )
        name = meta.home.name
        await _verify(client, [0] * BLOCK_TOKENS, connection.timeout_s, f"host node {name}")
        fetched = client.stats.fetched_bytes_by_transport
        return HostRoute(name, max(fetched, key=lambda transport: fetched[transport]))


async def _verify(client: AsyncClient, tokens: list[int], timeout_s: float, place: str) -> None:
    data = secrets.token_bytes(_BLOCK_BYTES)
    try:
        await retried(partial(_round_trip, client, tokens, data, timeout_s), timeout_s)
    except KvorumError as error:
        raise CommandError(f"{place}: {error}") from error


@contextlib.asynccontextmanager
async def _temporary_namespace(
    admin: AsyncAdmin, connection: ConnectionOptions, policy: NamespacePolicy
) -> AsyncIterator[tuple[AsyncClient, ClusterMetadata]]:
    name, timeout_s = f"selftest-{policy.tier}-{secrets.token_hex(4)}", connection.timeout_s
    client = AsyncClient(
        connection.endpoints,
        namespace=name,
        fingerprint=FINGERPRINT,
        zone=connection.zone,
        token=connection.token,
        tls=connection.tls(),
        policy=policy,
        settings=ClientSettings(call_deadline_s=timeout_s, report_usage=False),
    )
    try:
        async with client:
            yield client, await retried(lambda _: _connect(client, timeout_s), timeout_s)
    except BaseException:
        with contextlib.suppress(KvorumError):  # report the first error
            await admin.delete(name)
        raise
    await retried(lambda _: admin.delete(name), timeout_s)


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
