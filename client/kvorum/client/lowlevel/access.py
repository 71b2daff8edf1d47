"""What connectors and the prompt layer need of a client's state, beyond its public API."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence

from kvorum.client.api.sync import Client
from kvorum.client.cluster.usage_meter import BilledBlocks
from kvorum.client.monitoring.metrics import ClientMetrics
from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import Fetched, Hit, LocatedBlock
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.keys import KnownKeys, named_block_key
from kvorum.core.status.supply import Source
from kvorum.v1 import usage_pb2
from kvorum.wire.connections.shared_memory import SharedMemory


def driver(client: Client) -> AsyncDriver:
    """Return the driver of an open client, for the registry of pins. On the client's loop."""
    return client.core.use()


def metadata(client: Client) -> ClusterMetadata | None:
    """Return what the client knows of the cluster; None while it has no connection."""
    return client.core.operations.meta


def metrics(client: Client) -> ClientMetrics | None:
    """Return the collector that tracks the client, if any."""
    return client.core.operations.metrics


def local_nodes(client: Client) -> Collection[str]:
    """Return the nodes that run on this machine."""
    return client.core.operations.bulk.local_nodes()


def locate_parts(client: Client) -> None:
    """Make lookups return offsets in shared memory, for a caller that fetches hits in windows."""
    client.core.operations.locates_parts = True


def fetch_with_checksums(
    client: Client, hit: Hit, into: Sequence[memoryview], deadline_s: float
) -> tuple[Fetched, dict[int, bytes]]:
    """Fetch opaque blocks; also return the writer's packed checksums of each, by position."""
    call = client.core.preparation.fetch(hit, [*into], deadline_s, None)
    checksums: dict[int, bytes] = {}
    call.checksums = checksums
    return client.run_fetch(call), checksums


def watch_arenas(client: Client, callback: Callable[[str, SharedMemory], None]) -> None:
    """See `BulkTransport.watch_arenas`."""
    client.core.operations.bulk.watch_arenas(callback)


def record_usage(client: Client, blocks: BilledBlocks, start: int, end: int) -> None:
    """Bill a request that has used these positions of an unmetered hit."""
    client.core.operations.usage.record(blocks, start, end)


def record_supply(client: Client, tokens: Mapping[Source, int], prompt_tokens: int | None) -> None:
    """Count the tokens that an engine has loaded for a prompt, whose length may be unknown."""
    client.core.operations.tallies.record_supply(tokens, prompt_tokens)


def describe_engine(client: Client, engine: int, model: str, key_layout: str) -> None:
    """Report that the engine with this id serves a model, if that has a name, from now on."""
    models = [_printable(model[-limits.MODEL_NAME_CHARS_MAX :])] if model else []
    report = usage_pb2.EngineReport(id=engine, models=models, key_layout=key_layout)
    client.core.operations.usage.describe_engine(report)


def report_buffer_reason(client: Client, reason: str) -> None:
    """Report why that engine loads hits through a buffer, or with "" that it no longer does."""
    line = " ".join(reason.split())[: limits.BUFFER_REASON_CHARS_MAX]
    client.core.operations.usage.set_buffer_reason(_printable(line))


def _printable(text: str) -> str:
    return "".join(char if char.isprintable() else "?" for char in text)


def record_account(client: Client, counts: Mapping[str, int]) -> None:
    """Add to that engine's account of prompt tokens."""
    client.core.operations.usage.record_account(counts)


def request_prefetch_share(client: Client, engine: int) -> None:
    """Make lookups request a share of the home's arena, for the engine with this random number."""
    client.core.operations.remote_hits.engine = engine


def prefetch_share_bytes(client: Client) -> int:
    """Return that share; 0 until the home has granted one."""
    return client.core.operations.remote_hits.prefetch_bytes


async def copy_to_home(
    client: Client, meta: ClusterMetadata, blocks: Sequence[LocatedBlock], deadline: float
) -> Sequence[int]:
    """Have the home copy and lease a `copy_window`; see `RemoteHits.copy`. On the client's loop."""
    remote_hits = client.core.use().remote_hits
    return await remote_hits.copy(meta, blocks, limits.LEASE_S_DEFAULT, deadline)


def release_at_home(client: Client, keys: Sequence[bytes]) -> None:
    """Undo one lease at the home for each key, in the background. After a failure they expire."""
    with contextlib.suppress(KvorumError):  # the client is closed
        client.submit(client.core.operations.release_at_home(keys))


async def delete(
    client: Client, keys: KnownKeys, first_block: int = 0, unconfirmed: set[str] | None = None
) -> int:
    """Delete the blocks from `first_block` on; see `BlockOps.delete`. On the client's loop."""
    return await client.core.use().delete(keys, None, first_block, unconfirmed)


def delete_values(client: Client, names: Sequence[str], unconfirmed: set[str]) -> int:
    """Delete named values of the eventual tier on every replica; see `BlockOps.delete`."""
    keys = tuple(named_block_key(client.namespace, name) for name in names)
    blocks = KnownKeys(keys, limits.SEGMENT_TOKENS)  # each has its own slot
    return client.run(delete(client, blocks, 0, unconfirmed))
