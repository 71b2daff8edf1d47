"""The format of one group of full attention: a block of 128 tokens or so, with a part per rank."""

# ruff: noqa: D102  # `StoredFormat` and `HitFinder` describe the methods

from __future__ import annotations

from array import array
from collections.abc import Collection, Sequence
from dataclasses import replace

import numpy as np

from kvorum.client import Client, Hit, KeyExtras, MissReason
from kvorum.client.cluster.usage_meter import unmetered
from kvorum.client.engines.shared.audit.evidence import Part
from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks, Placed
from kvorum.client.engines.shared.losses import LostTokens, lost_tokens
from kvorum.client.engines.shared.request_contexts import ContextBlocks, StoredPrefix
from kvorum.client.engines.shared.sources import prompt_runs
from kvorum.client.engines.vllm.formats.key_layout import describe_keys
from kvorum.client.engines.vllm.messages.transfers import PromptBlocks, Segment, padded, part_of
from kvorum.client.engines.vllm.planning.actions import BlockKeys, Spans
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.stored_format import (
    Comparison,
    LoadPlan,
    RequestPages,
    Tables,
    Uncopied,
)
from kvorum.client.engines.vllm.request_state import Audit, Contents, Lookup, RequestState
from kvorum.client.lowlevel import access
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.types.results import LocatedBlock
from kvorum.core import limits
from kvorum.core.owners import with_owner


class BlockFormat:
    """A `StoredFormat`.

    `page_bytes` is the size of one rank's page. `drops_last_page` says whether a page has a draft
    model's KV of the token after it, so that no hit is loaded to its end.
    """

    loads_in_part = True

    def __init__(
        self,
        client: Client,
        auditor: Auditor,
        *,
        page_tokens: int,
        page_bytes: int,
        drops_last_page: bool = False,
    ) -> None:
        self.use(client)
        self._auditor = auditor
        self._page_tokens = page_tokens
        self._block_tokens = client.fingerprint.block_tokens
        self._block_pages = self._block_tokens // page_tokens
        self._block_bytes = page_bytes * self._block_pages * client.fingerprint.parts
        self._dropped_tokens = page_tokens if drops_last_page else 0

    def use(self, client: Client) -> None:
        self.client = client
        access.locate_parts(client)

    # Lookups.

    def find(
        self,
        tokens: list[int],
        extras: KeyExtras,
        budget_s: float | None = None,
        load_tokens: int | None = None,
    ) -> Hit:
        return unmetered(self.client.lookup(tokens, extras=extras, budget_s=budget_s))

    def extent(self, found: Hit, usable_tokens: int) -> tuple[int, int]:
        end = min(usable_tokens, found.tokens - self._dropped_tokens)
        return end, end

    def saved_end(self, found: Hit) -> int:
        return found.tokens

    def deleted_end(self, found: Hit) -> int:
        return found.tokens + self._block_tokens if found.reason is MissReason.INVALIDATED else 0

    def lost(self, found: Hit) -> Sequence[LostTokens]:
        size = self._block_tokens
        return [lost_tokens(found, range(found.tokens + size, limits.PROMPT_TOKENS_MAX + 1, size))]

    def describe_keys(self, variant: str) -> str:
        return describe_keys(None, variant)

    def list_blocks(self, found: Hit, epoch: int) -> HitBlocks:
        starts = np.arange(0, found.tokens, self._block_tokens)
        placed = Placed(found.blocks, starts, starts + self._block_tokens, np.ones_like(starts))
        return HitBlocks.of(placed, epoch)

    def without(self, found: Hit, keys: set[bytes]) -> Hit:
        return part_of(found, 0, min(x.index for x in found.blocks if x.key in keys))

    def at_home(self, found: Hit) -> int:
        meta = access.metadata(self.client)
        if meta is None or meta.home is None:
            return found.tokens
        remote = (block.index for block in found.blocks if meta.is_remote(block.nodes))
        return next(remote, len(found.blocks)) * self._block_tokens

    def blocks_to_load(self, found: Hit, usable_tokens: int) -> Sequence[LocatedBlock]:
        end, _ = self.extent(found, usable_tokens)
        return found.blocks[: -(-max(end, 0) // self._block_tokens)]

    def block_keys(self) -> BlockKeys:
        contexts = ContextBlocks(self._block_tokens, self._stored_prefix)
        return BlockKeys(self._keys_of, self._keys_of, self._block_bytes, contexts)

    def spans(self) -> Spans:
        return Spans(0, self._block_tokens, self._keys_of)

    # Loads.

    def usable_end(self, tokens: int) -> int:
        return min(tokens - 1, self.round_down(tokens))  # vLLM must compute the last token itself

    def round_down(self, tokens: int) -> int:
        return tokens - tokens % self._block_tokens

    def pages_for(self, tokens: int) -> int:
        return tokens // self._page_tokens + 1

    def whole_audit_end(self, state: RequestState[Hit], found: Hit) -> int:
        return found.tokens

    def shorten_for_audit(self, state: RequestState[Hit], found: Hit, end: int) -> int:
        last_block = self.round_down(end - 1)
        self._auditor.consider(state, last_block, last_block + self._block_tokens)
        return self._auditor.shorten(state, end)

    def shared_keys(self, state: RequestState[Hit], found: Hit, end: int) -> Collection[bytes]:
        first_block = state.local_tokens // self._block_tokens
        return [block.key for block in found.blocks[first_block : -(-end // self._block_tokens)]]

    def uncopied(self, state: RequestState[Hit], found: Hit, end: int) -> Uncopied | None:
        missing = state.prefetch.missing(found.blocks[state.local_tokens // self._block_tokens :])
        if not missing:
            return None
        size_bytes = sum(block.size_bytes for block in missing)
        first_token = missing[0].index * self._block_tokens
        return Uncopied(len(missing) * self._block_tokens, size_bytes, min(end, first_token))

    def plan_load(self, state: RequestState[Hit], found: Hit, tables: Tables, end: int) -> LoadPlan:
        first_page = state.local_tokens // self._page_tokens
        end_page = -(-end // self._page_tokens)
        first_block, skipped = divmod(first_page, self._block_pages)
        hit = part_of(self._with_copies(state, found), first_block, -(-end // self._block_tokens))
        pages = padded(tables[0][first_page:end_page], skipped, self._block_pages)
        sources = prompt_runs(self.client, state.prefetch.as_found(hit.blocks))
        return LoadPlan([Segment(0, self._block_pages, pages, hit)], sources, hit.blocks)

    # Saves and audits.

    def plan_checkpoints(self, state: RequestState[Hit], start: int, *, may_save: bool) -> None:
        """A hit can end at every block."""

    def save_again(self, state: RequestState[Hit], found: Hit, start: int | None = None) -> None:
        if start is None:
            start = self.at_home(self._with_copies(state, found))
        state.saved_tokens = min(state.saved_tokens, self.round_down(start))

    def save_end(self, state: RequestState[Hit], end: int) -> int:
        return self.round_down(end)

    def plan_save(
        self, state: RequestState[Hit], lookup: Lookup[Hit], pages: RequestPages, end: int
    ) -> list[Segment]:
        size, table = self._block_tokens, pages.tables[0]
        first, stop = state.saved_tokens // size, end // size
        while first < stop and pages.is_saved(table[(first + 1) * self._block_pages - 1]):
            first += 1
        segments = []
        for owned, owner in lookup.owners.divide(range(first, stop), size):
            for blocks, writer in self._auditor.writers(lookup, owned):
                tokens = state.request.all_token_ids[: blocks.stop * size]
                token_ids = np.frombuffer(array("I", tokens), np.uint32)  # NumPy converts slowly
                target = PromptBlocks(token_ids, lookup.extras, blocks.start)
                segment = self._segment(table, blocks, target)
                name = with_owner(writer, owner)
                segments.append(segment._replace(writer=name, start=blocks.start * size))
        return segments

    def plan_audit(
        self, state: RequestState[Hit], lookup: Lookup[Hit], pages: RequestPages, audit: Audit
    ) -> list[Comparison]:
        """Compare each block, in the step that completes the last."""
        if state.end_tokens < audit.end or lookup.found.tokens < audit.end:
            return []
        blocks = audit.blocks = lookup.blocks()
        size, comparisons = self._block_tokens, []
        for at in range(audit.start // size, audit.end // size):
            part = Part(at * size, (at + 1) * size, int(blocks.writers[at]))
            contents = Contents(groups=[0], ids=[int(blocks.ids[at])])
            stored = part_of(lookup.found, at, at + 1)
            segment = self._segment(pages.tables[0], range(at, at + 1), stored)
            comparisons.append(Comparison(part, contents, [segment]))
        return comparisons

    def _segment(self, table: list[int], blocks: range, stored: Hit | PromptBlocks) -> Segment:
        pages = table[blocks.start * self._block_pages : blocks.stop * self._block_pages]
        return Segment(0, self._block_pages, pages, stored)

    def _with_copies(self, state: RequestState[Hit], found: Hit) -> Hit:
        """Return a hit in which the home has the blocks that it has copied since the lookup."""
        meta = access.metadata(self.client)
        if meta is None or meta.home is None or not state.prefetch.copied:
            return found
        return replace(found, blocks=state.prefetch.as_copied(found.blocks, meta.home.name))

    def _stored_prefix(self, tokens: Sequence[int], extras: KeyExtras) -> StoredPrefix:
        keys = self._keys_of(tokens, extras)
        missing = (x.index for x in ChainOps(self.client).stat(keys) if x.reason is not None)
        count = next(missing, len(keys))
        return StoredPrefix(count * self._block_tokens, keys[:count], count == len(keys))

    def _keys_of(self, tokens: Sequence[int], extras: KeyExtras) -> list[bytes]:
        return ChainOps(self.client).keys(tokens, extras) if tokens else []
