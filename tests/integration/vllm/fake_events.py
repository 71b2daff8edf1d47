"""Fakes of vLLM's KV events and of a cache that publishes them, and a router that reads them.

This module is a `VllmEvents`. tests/engines/vllm/test_tier_fakes.py compares it with vLLM's.
"""

import msgspec

from tests.integration.vllm.fakes import PAGE_TOKENS

MEDIUM_CPU = "CPU"
MEDIUM_GPU = "GPU"


class BlockStored(msgspec.Struct):
    block_hashes: list
    parent_block_hash: bytes | None
    token_ids: list
    block_size: int
    medium: str
    lora_name: str | None
    extra_keys: list
    group_idx: int
    kv_cache_spec_kind: str | None = None


class BlockRemoved(msgspec.Struct):
    block_hashes: list
    medium: str
    group_idx: int


class AllBlocksCleared(msgspec.Struct):
    pass


class FakeEventPool:
    """The part of a `BlockPool` that queues events. It keeps no pages."""

    hash_block_size = PAGE_TOKENS

    def __init__(self):
        self.medium = MEDIUM_GPU
        self.kv_event_queue = []

    def cache_full_blocks(self, request, _pages, first, end, page_tokens, group):
        self.kv_event_queue.append(self._stored(request, first, end, page_tokens, group))

    def emit_cached_block_events(self, request, count, page_tokens, group):
        self.kv_event_queue.append(self._stored(request, 0, count, page_tokens, group))

    def cache_partial_block(self, *_):
        raise NotImplementedError

    def evict(self, hashes, group=0):
        """Report that the pages with these hashes are reused."""
        self.kv_event_queue += [BlockRemoved([page], self.medium, group) for page in hashes]

    def _stored(self, request, first, end, page_tokens, group):
        adapter = request.lora_request and request.lora_request.lora_name
        extra_keys = [
            tuple(filter(None, (adapter, None if at else request.cache_salt))) or None
            for at in range(first, end)
        ]
        return BlockStored(
            request.block_hashes[first:end],
            request.block_hashes[first - 1] if first else None,
            request.all_token_ids[first * page_tokens : end * page_tokens],
            page_tokens,
            self.medium,
            adapter,
            extra_keys,
            group,
        )


class FakeEventCache:
    """The part of a `KVCacheManager` that publishes events. `windows` is by group."""

    def __init__(self, windows=(None,)):
        self.block_pool = FakeEventPool()
        self.kv_cache_event_metadata = [
            ("sliding_window", rows * PAGE_TOKENS) if rows else ("full_attention", None)
            for rows in windows
        ]

    def take_events(self):
        events, self.block_pool.kv_event_queue = self.block_pool.kv_event_queue, []
        for event in events:
            if isinstance(event, BlockStored):
                event.kv_cache_spec_kind = self.kv_cache_event_metadata[event.group_idx][0]
        return events

    def reset_prefix_cache(self):
        self.block_pool.kv_event_queue.append(AllBlocksCleared())
        return True


class FakeRouter:
    """Follows the events of one medium. It knows a page by its adapter's name and its tokens."""

    def __init__(self, medium):
        self.events = []
        self._medium = medium
        self._prefixes = {}
        self._held = set()

    def credit(self, prompt, adapter=None):
        """Return the leading tokens that it expects the engine to have."""
        end = 0
        while end < len(prompt) and (adapter, *prompt[: end + PAGE_TOKENS]) in self._held:
            end += PAGE_TOKENS
        return end

    def receive(self, events):
        for event in events:
            self.events.append(event)
            if isinstance(event, AllBlocksCleared):
                self._held.clear()
                continue
            assert event.medium == self._medium
            if isinstance(event, BlockRemoved):
                self._held -= {self._prefixes[page] for page in event.block_hashes}
            else:
                self._store(event)

    def _store(self, event):
        assert event.kv_cache_spec_kind == "full_attention"
        assert len(event.token_ids) == PAGE_TOKENS * len(event.block_hashes)
        assert len(event.extra_keys) == len(event.block_hashes)
        parent = event.parent_block_hash
        prefix = self._prefixes[parent] if parent else (event.lora_name,)
        for count, page in enumerate(event.block_hashes, 1):
            self._prefixes[page] = (*prefix, *event.token_ids[: count * PAGE_TOKENS])
            self._held.add(self._prefixes[page])
