"""Looks up, fetches, stores and deletes blocks that are named by `OpaqueKeys`.

These calls run on the same drivers as those for prompts, but a missing block does not end a batch,
and a fetch needs no lookup: it reads whichever group each block's nearest replica has.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple

from kvorum.client.api.sync import Client
from kvorum.client.buffers.destinations import ScatterDestination
from kvorum.client.buffers.sources import BufferSource, Source
from kvorum.client.ops.blocking.fetch import BlockingFetches
from kvorum.client.ops.calls import FetchCall, LookupCall, StoreCall, require_writer
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import FetchOutcome, Hit, LocatedBlock
from kvorum.core import limits
from kvorum.core.errors import FingerprintError
from kvorum.core.keys import OpaqueKeys, slot_of
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.placement.topology import Member

_ANY_GROUP: Final = 0
_PIPELINED_BYTES_MAX: Final = 16 << 20
"""A larger fetch is faster in parallel transfer threads."""
_PIPELINED_NODES_MAX: Final = 16
_NEW: Final = tuple.__new__  # skips the NamedTuple constructor


class OpaqueBlock(NamedTuple):
    """A block's name, and the caller's memory for its `size` bytes."""

    name: bytes
    runs: list[memoryview]
    size: int


class OpaqueOps:
    """Batches of at most `limits.BATCH_ITEMS_MAX` blocks, which stand for `tokens` tokens.

    Raises:
        FingerprintError: the client's fingerprint is not one for opaque keys.
    """

    def __init__(self, client: Client) -> None:
        fingerprint = client.fingerprint
        wanted = ("opaque", limits.SEGMENT_TOKENS, 1)
        if (got := (fingerprint.layout, fingerprint.block_tokens, fingerprint.parts)) != wanted:
            raise FingerprintError(
                f"layout, block_tokens and parts are {got}", field="fingerprint", limit=str(wanted)
            )
        self._client = client
        self._driver = client.core.operations
        self._fetches = BlockingFetches(self._driver)

    def lookup(
        self, names: Sequence[bytes], tokens: int, lease_s: float
    ) -> list[LocatedBlock | None]:
        """Lease any number of blocks and return each; None if it is missing.

        The default budget grows with `tokens`. Without any, it is the longest.
        """
        budget_s = self._driver.planner.settings.lookup_budget_s
        if budget_s is None and not tokens:
            budget_s = limits.LOOKUP_BUDGET_S_CAP
        found: list[LocatedBlock | None] = [None] * len(names)
        for first in range(0, len(names), limits.BATCH_ITEMS_MAX):
            batch = names[first : first + limits.BATCH_ITEMS_MAX]
            keys = OpaqueKeys(batch, tokens * len(batch) // len(names))
            call = LookupCall(keys, len(batch), budget_s, lease_s, budget_is_default=True)
            for block in self._client.run_lookup(call).blocks:
                found[first + block.index] = block
        return found

    def lookup_prefix(self, names: Sequence[bytes], tokens: int, budget_s: float | None) -> Hit:
        """Lease and return the leading blocks of a prompt, up to `limits.LOOKUP_BLOCKS_MAX`."""
        keys = OpaqueKeys(names[: limits.LOOKUP_BLOCKS_MAX], tokens, independent=False)
        budget_s = budget_s or self._driver.planner.settings.lookup_budget_s
        call = LookupCall(
            keys, len(keys.names), budget_s, limits.LEASE_S_DEFAULT, budget_is_default=True
        )
        return self._client.run_lookup(call)

    def store(self, blocks: Sequence[OpaqueBlock], tokens: int) -> Collection[int]:
        """Store or replace blocks; return the positions of those that were accepted."""
        names, runs, sizes = zip(*blocks, strict=True)
        deadline = time.monotonic() + self._client.core.preparation.store_deadline_s(sum(sizes))
        source = BufferSource(list(zip(sizes)), runs)
        return self.store_source(names, source, tokens, None, deadline=deadline, overwrite=True)

    def store_source(  # keyword-only
        self,
        names: Sequence[bytes],
        source: Source,
        tokens: int,
        after: Sequence[bytes] | None,
        *,
        deadline: float,
        overwrite: bool,
    ) -> Collection[int]:
        """Like `store`, for the blocks of any source and until a monotonic time.

        With `after`, they continue the prompt whose earlier blocks have these names.
        """
        first = len(after or ())
        call = StoreCall(
            OpaqueKeys([*(after or ()), *names], tokens, independent=after is None),
            source,
            first_block=first,
            blocks=first + len(names),
            writer=require_writer(None, self._client.fingerprint),
            overwrite=overwrite,
            deadline=deadline,
        )
        results = self._client.run_store(call).blocks
        return {block.index - first for block in results if block.error is None}

    def keys(self, names: Sequence[bytes]) -> list[bytes]:
        """Return the blocks' keys; raises `KvorumError`."""
        opaque = OpaqueKeys(names, 0)
        if meta := self._driver.meta:  # the client's own loop may then call this
            return list(meta.chain(opaque).keys)
        return self._client.run(self._driver.keys(opaque, None))

    def delete(self, names: Sequence[bytes]) -> int:
        """Delete blocks and return their number; raises `KvorumError` if some may remain."""
        return self._client.run(self._driver.delete(OpaqueKeys(names, 0), None))

    def fetch(
        self, blocks: Sequence[OpaqueBlock], tokens: int, until_s: float = math.inf
    ) -> Collection[int]:
        """Read blocks into their runs; return the positions of those that arrived intact.

        It ends at the client's deadline, or at the monotonic time `until_s` if that is earlier.

        Raises:
            KvorumError: the client has no connection to the cluster.
        """
        client, meta = self._client, self._driver.meta
        if meta is None:
            meta, _ = client.run(self._driver.begin())
        names, runs, sizes = zip(*blocks, strict=True)
        is_small = sum(sizes) <= _PIPELINED_BYTES_MAX
        keys, mirror_of = OpaqueKeys(names, tokens), self._driver.planner.mirror_of
        located, by_node = _locate(meta, keys, sizes, mirror_of, few_nodes=is_small)
        # These blocks have no request or token position to bill.
        hit = Hit(tokens, located, None, None, meta.namespace, meta.fingerprint_digest, billed=None)
        deadline = time.monotonic() + client.core.preparation.fetch_deadline_s(sum(sizes))
        deadline = min(deadline, until_s)
        call = FetchCall(hit, ScatterDestination(runs, sizes), None, deadline, independent=True)
        if is_small and len(by_node) <= _PIPELINED_NODES_MAX:
            call.partial = _PipelinedFetch(self._fetches, call, blocks, by_node.values()).run()
            if call.partial.reason is None:
                return self._driver.record_fetch(call, call.partial).positions
        return client.run(client.core.finish_fetch(call)).positions


def _part_of(call: FetchCall, blocks: Sequence[OpaqueBlock], positions: Sequence[int]) -> FetchCall:
    """Return a call for some of the `blocks` of another."""
    _, runs, sizes = zip(*[blocks[at] for at in positions], strict=True)
    hit = Hit(0, tuple([call.hit.blocks[at] for at in positions]))
    return FetchCall(hit, ScatterDestination(runs, sizes), None, call.deadline)


def _locate(
    meta: ClusterMetadata,
    keys: OpaqueKeys,
    sizes: Sequence[int],
    mirror_of: Callable[[ClusterMetadata, int, float], Member | None],
    *,
    few_nodes: bool,
) -> tuple[tuple[LocatedBlock, ...], dict[str, list[int]]]:
    """Assign each block to a reader; return the blocks, and their positions by node.

    With `few_nodes`, a block that is not in the client's zone joins an existing request if it can.
    """
    located, by_node = [], defaultdict[str, list[int]](list)
    for at, key in enumerate(meta.chain(keys).keys):
        slot = slot_of(key)
        mirror = mirror_of(meta, slot, time.monotonic()) if meta.mirrors else None
        readers = (mirror,) if mirror else meta.readers_of(slot)
        node = readers[0].name
        if few_nodes and node not in by_node and readers[0].zone != meta.zone:
            node = next((one.name for one in readers if one.name in by_node), node)
        by_node[node].append(at)
        located.append(_NEW(LocatedBlock, (at, key, slot, _ANY_GROUP, sizes[at], 1, (node,))))
    return tuple(located), by_node


class _PipelinedFetch:
    """Reads from several nodes in the caller's thread, sending every request before it receives."""

    def __init__(
        self,
        driver: BlockingFetches,
        call: FetchCall,
        blocks: Sequence[OpaqueBlock],
        by_node: Iterable[list[int]],
    ) -> None:
        self._driver = driver
        self._call = call
        self._blocks = blocks
        self._unsent = iter(by_node)
        self._received: list[int] = []
        self._zones = defaultdict[str, int](int)
        self._transports = defaultdict[str, int](int)

    def run(self) -> FetchOutcome:
        """Return what arrived. Failures are recorded in the call."""
        self._read_rest()
        count = len(self._received)
        reason = None if count == len(self._blocks) else MissReason.NODE_DOWN
        received = frozenset(self._received)
        return FetchOutcome(count, reason, self._zones, [], received, self._transports)

    def _read_rest(self) -> None:
        """Read from the remaining nodes; each read calls this again once its request is sent."""
        call = self._call
        for positions in self._unsent:
            part = _part_of(call, self._blocks, positions)
            part.after_send = self._read_rest
            part.failures = call.failed_attempts()
            if outcome := self._driver.fetch(part) or part.partial:
                self._received += [positions[at] for at in outcome.received]
                for zone, size in outcome.bytes_by_zone.items():
                    self._zones[zone] += size
                for transport, size in outcome.bytes_by_transport.items():
                    self._transports[transport] += size
