"""Small fakes of what the connector uses of vLLM: a request, the KV cache, a step and a config.

They have vLLM's names. tests/engines/vllm/test_fakes.py compares them with the real classes.
"""

import hashlib
import itertools
import time
from collections import UserDict
from dataclasses import dataclass
from enum import Enum, auto
from types import SimpleNamespace

import numpy as np

PAGE_TOKENS = 16
"""As on a GPU. With the CPU's 128, a page would be a whole block of Kvorum."""

FULL, STATE = "full attention", "recurrent state"
"""Kinds of KV cache groups. Any other is the number of tokens in a sliding window."""

_REQUEST_IDS = itertools.count()


class Status(Enum):
    WAITING = auto()
    WAITING_FOR_REMOTE_KVS = auto()
    RUNNING = auto()
    PREEMPTED = auto()
    FINISHED_LENGTH_CAPPED = auto()
    FINISHED_ABORTED = auto()


class FinishReason(Enum):
    LENGTH = Status.FINISHED_LENGTH_CAPPED
    ABORT = Status.FINISHED_ABORTED


def lora(name="a", lora_id=1, path=None):
    """Return a `LoRARequest`."""
    return SimpleNamespace(
        lora_name=name,
        lora_int_id=lora_id,
        lora_path=path or f"/{name}",
        load_inplace=False,
        is_3d_lora_weight=False,
    )


def image(content, identifier=None, offset=0):
    """Return a `MultiModalFeatureSpec`. Without `content`, the scheduler gets no data."""
    pixels = SimpleNamespace(data=np.frombuffer((content or "").encode(), np.uint8))
    return SimpleNamespace(
        data=content and UserDict(pixel_values=pixels),
        modality="image",
        identifier=identifier or hashlib.sha256(content.encode()).hexdigest(),
        mm_position=SimpleNamespace(offset=offset, length=8, is_embed=None),
    )


def page_hasher(page_tokens):
    """Return a function for the hashes that a request lacks. Each covers its page's prefix."""

    def new_hashes(request):
        hashes, adapter = list(request.block_hashes), request.lora_request
        for at in range(len(hashes), request.num_tokens // page_tokens):
            previous = hashes[-1] if hashes else request.cache_salt
            tokens = request.all_token_ids[at * page_tokens : (at + 1) * page_tokens]
            inputs = previous, tokens, adapter and (adapter.lora_name, adapter.lora_path)
            end = (at + 1) * page_tokens
            inputs += tuple(x.identifier for x in request.mm_features if x.mm_position.offset < end)
            hashes.append(hashlib.sha256(repr(inputs).encode()).digest())
        return hashes[len(request.block_hashes) :]

    return new_hashes


class FakeRequest:
    """An `interfaces.Request`. `fields` replace the defaults of its attributes."""

    def __init__(self, prompt, *, page_tokens=PAGE_TOKENS, **fields):
        self.request_id = f"request-{next(_REQUEST_IDS)}"
        self.arrival_time = time.time()
        self.priority = 0
        self.status = Status.WAITING
        self.all_token_ids = list(prompt)
        self.num_prompt_tokens = len(prompt)
        self.max_tokens = 1
        self.num_computed_tokens = 0
        self.num_preemptions = 0
        self.cache_salt = None
        self.lora_request = None
        self.mm_features = []
        self.prompt_embeds = None
        self.resumable = False
        self.sampling_params = None
        self.pooling_params = None
        self.kv_transfer_params = None
        self.trace_headers = None
        self.skip_reading_prefix_cache = False
        self.shared_prefix_boundary = 0
        self.block_hashes = []
        self._block_hasher = page_hasher(page_tokens)
        assert fields.keys() <= vars(self).keys()
        vars(self).update(fields)
        self.update_block_hashes()

    @property
    def num_tokens(self):
        return len(self.all_token_ids)

    @property
    def num_output_tokens(self):
        return self.num_tokens - self.num_prompt_tokens

    def append_output_token_ids(self, token_ids):
        self.all_token_ids += token_ids
        self.update_block_hashes()

    def update_block_hashes(self):
        self.block_hashes += self._block_hasher(self)

    def is_finished(self):
        return self.status.name.startswith("FINISHED")

    def get_finished_reason(self):
        return FinishReason(self.status) if self.is_finished() else None


@dataclass(eq=False)
class FakePage:
    """A `KVCacheBlock`."""

    block_id: int
    ref_cnt: int = 0
    block_hash: tuple[bytes, int] | None = None


class FakeBlockPool:
    """A `BlockPool`. Page 0 is never used, and a free page keeps its hash until it is reused."""

    def __init__(self, pages):
        self.blocks = [FakePage(page_id) for page_id in range(pages)]
        self.enable_kv_cache_events = False
        self._free = self.blocks[1:]
        """In the order of their reuse."""

    def get_num_free_blocks(self):
        return len(self._free)

    def get_new_blocks(self, count):
        pages, self._free = self._free[:count], self._free[count:]
        assert len(pages) == count
        for page in pages:
            page.ref_cnt = 1
            page.block_hash = None
        return pages

    def touch(self, pages):
        for page in pages:
            if not page.ref_cnt:
                self._free.remove(page)
            page.ref_cnt += 1

    def free_blocks(self, pages):
        unhashed = []
        for page in pages:
            assert page.ref_cnt, "a page was freed twice"
            page.ref_cnt -= 1
            if not page.ref_cnt:
                (self._free if page.block_hash else unhashed).append(page)
        self._free = unhashed + self._free


@dataclass
class FakeBlocks:
    """A `KVCacheBlocks`: the pages of each group."""

    tables: list[list[FakePage]]

    def get_block_ids(self):
        return tuple([page.block_id for page in table] for table in self.tables)


class FakeCache:
    """A `KVCacheManager` with prefix caching, whose `groups` share one pool.

    A request has page 0 in place of those before its window, and of all states but its latest two.
    `retention_tokens` is the `prefix_cache_retention_interval`.

    Attributes:
        boundary_state_offloads: by request id, the group, page and position of each state that has
            got a hash. The scheduler takes them in each step.
    """

    def __init__(self, pages, page_tokens=PAGE_TOKENS, groups=(FULL,), retention_tokens=0):
        self.block_pool = FakeBlockPool(pages)
        self.groups = groups
        self.boundary_state_offloads = {}
        self._page_tokens = page_tokens
        self._retention_tokens = retention_tokens
        self._null = self.block_pool.blocks[0]
        self._tables = {}
        self._hashed_pages = {}
        self._by_age = {}
        """The pages in the order in which they got a hash. Of equal ones, the first is hit."""

    @property
    def usage(self):
        return 1 - self.block_pool.get_num_free_blocks() / (len(self.block_pool.blocks) - 1)

    def get_computed_blocks(self, request):
        """Return the pages and tokens of a hit without the last token, and its prefix boundary."""
        cached = {page.block_hash: page for page in reversed(self._by_age)}
        usable = request.block_hashes[: (request.num_tokens - 1) // self._page_tokens]
        found = [[cached.get((key, at)) for key in usable] for at in range(len(self.groups))]
        full = [table for table, kind in zip(found, self.groups, strict=True) if kind == FULL]
        shared = min((len([*itertools.takewhile(bool, x)]) for x in full), default=len(usable))
        for count in range(shared, -1, -1):
            firsts = [self._first_page(kind, count * self._page_tokens) for kind in self.groups]
            hit = [
                [self._null] * first + table[first:count]
                for first, table in zip(firsts, found, strict=True)
            ]
            if all(map(all, hit)):
                break
        boundary = shared if full and shared > count else 0
        return FakeBlocks(hit), count * self._page_tokens, boundary * self._page_tokens

    def allocate_slots(
        self,
        request,
        num_new_tokens,
        num_new_computed_tokens=0,
        new_computed_blocks=None,
        num_external_computed_tokens=0,
        delay_cache_blocks=False,
    ):
        """Return the new pages for a request's next tokens; None if there is no room."""
        computed = request.num_computed_tokens + num_new_computed_tokens
        computed += num_external_computed_tokens
        count = -(-(computed + num_new_tokens) // self._page_tokens)
        own = self.get_blocks(request.request_id).tables
        hit = new_computed_blocks.tables if new_computed_blocks else [[] for _ in own]
        tables, reused = [], []
        for kind, table, pages in zip(self.groups, own, hit, strict=True):
            first = self._first_page(kind, computed)
            self._free_before(table, first)
            kept = [*table, *pages][first:]
            reused += [page for page in pages[first:] if page is not self._null]
            new = [None] * (count - first - len(kept))
            if kind == STATE:
                new[:-1] = [self._null] * len(new[:-1])
            tables.append([self._null] * first + kept + new)
        missing = sum(table.count(None) for table in tables)
        pool = self.block_pool
        if missing + sum(not page.ref_cnt for page in reused) > pool.get_num_free_blocks():
            return None
        pool.touch(reused)
        self._hashed_pages.setdefault(request.request_id, len(hit[0]))
        tables = [[page or pool.get_new_blocks(1)[0] for page in table] for table in tables]
        self._tables[request.request_id] = tables
        if not delay_cache_blocks:
            self.cache_blocks(request, min(computed + num_new_tokens, request.num_tokens))
        # The result omits the pages of a load.
        first_new = count if num_external_computed_tokens else len(own[0]) + len(hit[0])
        return FakeBlocks([table[first_new:] for table in tables])

    def cache_blocks(self, request, num_computed_tokens):
        """Give the complete pages their hashes, whether or not a step has written them."""
        name, end = request.request_id, num_computed_tokens // self._page_tokens
        for at in range(self._hashed_pages[name], end):
            for group, kind in enumerate(self.groups):
                page = self._tables[name][group][at]
                if page is self._null or not self._is_retained(request, kind, at):
                    continue
                page.block_hash = request.block_hashes[at], group
                self._by_age.pop(page, None)
                self._by_age[page] = None
                if kind == STATE:
                    offer = group, page.block_id, (at + 1) * self._page_tokens
                    self.boundary_state_offloads.setdefault(name, []).append(offer)
            self._hashed_pages[name] = at + 1

    def remove_skipped_blocks(self, request_id, computed_tokens):
        for kind, table in zip(self.groups, self.get_blocks(request_id).tables, strict=True):
            self._free_before(table, self._first_page(kind, computed_tokens))

    def get_blocks(self, request_id):
        return FakeBlocks(self._tables.get(request_id) or [[] for _ in self.groups])

    def get_block_ids(self, request_id):
        return self.get_blocks(request_id).get_block_ids()

    def free(self, request):
        self._hashed_pages.pop(request.request_id, None)
        self.boundary_state_offloads.pop(request.request_id, None)
        for table in self._tables.pop(request.request_id, []):
            self._free_before(table, len(table))

    def evict_blocks(self, page_ids):
        for page_id in page_ids:
            self.block_pool.blocks[page_id].block_hash = None

    def reset_prefix_cache(self):
        if self.usage:
            return False
        self.evict_blocks(range(len(self.block_pool.blocks)))
        return True

    def _first_page(self, kind, computed_tokens):
        return first_needed_token(kind, computed_tokens) // self._page_tokens

    def _free_before(self, table, end):
        self.block_pool.free_blocks(x for x in reversed(table[:end]) if x is not self._null)
        table[:end] = [self._null] * len(table[:end])

    def _is_retained(self, request, kind, number):
        """Return whether a hit that the cache keeps needs a page."""
        interval, size = self._retention_tokens, self._page_tokens
        if kind == FULL or interval is None:
            return True
        ends = [request.num_prompt_tokens - 1, request.shared_prefix_boundary]
        if interval:
            ends.append((number * size // interval + 1) * interval)
        return any(self._first_page(kind, end - end % size) <= number < end // size for end in ends)


def first_needed_token(kind, computed_tokens):
    """Return the first token whose KV or state a group needs to compute the next one."""
    if kind == FULL:
        return 0
    return max(0, computed_tokens - 1 if kind == STATE else computed_tokens - kind + 1)


class FakeStep:
    """A `SchedulerOutput`. `scheduled` has the tokens to compute, by request id."""

    def __init__(self, scheduled, cache=None):
        self.num_scheduled_tokens = scheduled
        self.total_num_scheduled_tokens = sum(scheduled.values())
        self.kv_connector_block_state = cache and SimpleNamespace(
            get_block_ids=cache.get_block_ids, boundary_state_offloads=cache.boundary_state_offloads
        )
        self.kv_connector_metadata = None


def fake_config(*, has_adapters=False):
    """Return the `VllmConfig` of a text model on one GPU."""
    adapters = SimpleNamespace(
        enable_tower_connector_lora=False, target_modules=None, lora_dtype="float16"
    )
    return SimpleNamespace(
        model_config=SimpleNamespace(dtype="float16", is_moe=False, multimodal_config=None),
        cache_config=SimpleNamespace(enable_prefix_caching=True),
        device_config=SimpleNamespace(device_type="cuda"),
        lora_config=adapters if has_adapters else None,
        offload_config=SimpleNamespace(prefetch=SimpleNamespace(offload_group_size=0)),
        parallel_config=SimpleNamespace(data_parallel_size=1),
        speculative_config=None,
    )


def missing_members(instance, protocol):
    """Return the attributes and methods of a `Protocol` that an object lacks."""
    names = {*protocol.__annotations__, *(name for name in vars(protocol) if name[0] != "_")}
    return {name for name in names if not hasattr(instance, name)}
