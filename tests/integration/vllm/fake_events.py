"""Fakes of vLLM's KV events and of a cache that publishes them, and models of routers' indexes.

This module is a `VllmEvents`. tests/engines/vllm/test_fakes.py compares it with vLLM's.
"""

from collections import Counter, defaultdict

import msgspec

from tests.integration.vllm.fakes import FULL, PAGE_TOKENS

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
    """The part of a `KVCacheManager` that publishes events. `groups` have their kinds."""

    def __init__(self, groups=(FULL,)):
        self.block_pool = FakeEventPool()
        self.kv_cache_event_metadata = [
            ("full_attention", None) if kind == FULL else ("sliding_window", kind)
            for kind in groups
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
    """One engine's entries in an index that knows a page by its adapter's name and its tokens.

    The defaults are the rules of llm-d's index, without its reference counts.

    Args:
        medium: the tier whose events it follows.
        counts_references: whether a page needs a removal for each store, as in llm-d and in
            Dynamo's workers.
        drops_subtrees: whether a page's descendants are removed with it.
    """

    def __init__(self, medium, *, counts_references=False, drops_subtrees=False):
        self.events = []
        self._medium = medium
        self._counts_references = counts_references
        self._drops_subtrees = drops_subtrees
        self.restart()

    def restart(self):
        self.references = Counter()
        self._prefixes = {}
        self._children = defaultdict(set)
        self._held = set()

    def credit(self, prompt, adapter=None):
        """Return the leading tokens that it expects the engine to have."""
        prefix, end = hash(adapter), 0
        for page in _pages(prompt):
            if (prefix := hash((prefix, page))) not in self._held:
                break
            end += PAGE_TOKENS
        return end

    def receive(self, events):
        for event in events:
            if isinstance(event, AllBlocksCleared):
                self.restart()
            elif event.medium != self._medium:
                continue
            elif isinstance(event, BlockRemoved):
                for page in event.block_hashes:
                    self.references[page] = max(self.references[page] - 1, 0)
                    if not (self._counts_references and self.references[page]):
                        self._remove(page)
            else:
                assert event.kv_cache_spec_kind == "full_attention"
                assert len(event.token_ids) == PAGE_TOKENS * len(event.block_hashes)
                assert len(event.extra_keys) == len(event.block_hashes)
                self._store(event)
            self.events.append(event)

    def _store(self, event):
        parent = event.parent_block_hash
        prefix = self._prefixes.get(parent) if parent else hash(event.lora_name)
        if prefix is None:
            return
        for page, tokens in zip(event.block_hashes, _pages(event.token_ids), strict=True):
            prefix = self._prefixes[page] = hash((prefix, tokens))
            self._held.add(prefix)
            self.references[page] += 1
            self._children[parent].add(page)
            parent = page

    def _remove(self, page):
        pages = [page]
        for removed in pages:
            self._held.discard(self._prefixes.pop(removed, None))
            if self._drops_subtrees:
                pages += self._children.pop(removed, ())


class FakeDynamo(FakeRouter):
    """Dynamo's index of the host: edges from a parent's hash and a page's tokens to its hash.

    A store needs no known parent, and ends at an edge that exists with another hash. A match
    continues from the hash of the last page that matched on the GPU.
    """

    def __init__(self, *, counts_references=False):
        super().__init__(MEDIUM_CPU, counts_references=counts_references)

    def restart(self):
        super().restart()
        self._edges = {}
        self._edge_of = {}

    def credit(self, prompt, adapter=None, after=()):
        """`after` has the hashes of the leading pages on the GPU."""
        parent, end = after[-1] if after else None, len(after) * PAGE_TOKENS
        for page in _pages(prompt[end:]):
            if (parent := self._edges.get((parent, adapter, page))) is None:
                break
            end += PAGE_TOKENS
        return end

    def _store(self, event):
        self.references.update(event.block_hashes)
        parent = event.parent_block_hash
        for page, tokens in zip(event.block_hashes, _pages(event.token_ids), strict=True):
            edge = parent, event.lora_name, tokens
            if self._edges.setdefault(edge, page) != page:
                return
            self._edge_of[page] = edge
            parent = page

    def _remove(self, page):
        self._edges.pop(self._edge_of.pop(page, None), None)


def _pages(tokens):
    return zip(*[iter(tokens)] * PAGE_TOKENS, strict=False)
