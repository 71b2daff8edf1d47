"""A model that writes marks in place of KV, and checks those that attention would read.

Each byte of a mark depends on the tokens so far, the layer, the head and the rank's weights.
"""

import zlib
from typing import NamedTuple

import numpy as np
import torch

from tests.engines.vllm.engine_parts import group_spec
from tests.engines.vllm.parallel.slots import ELSEWHERE, map_slots

_NULL_PAGE = 0
_FINITE = 0xBF
"""Without the exponent's top bit, every value is a number that an audit can compare."""
_SWAPPED_TOKENS = 256


class Chunk(NamedTuple):
    """The positions of one request in a step.

    Attributes:
        tokens: all up to `end`, and the next one.
        tables: the request's pages in each group.
        checkpoints: by group, the result of `checkpoint`. None before 0.36.
    """

    tokens: list[int]
    begin: int
    end: int
    tables: tuple[list[int], ...]
    checkpoints: dict[int, tuple[int, int] | None] | None

    def checkpoint(self, group, page_tokens):
        """Return after how many of the step's tokens to keep a state, and its page; or None."""
        if self.checkpoints is not None:
            return self.checkpoints.get(group)
        whole_pages = (self.end - 1) // page_tokens
        count = whole_pages * page_tokens - self.begin
        # This is the null page, unless the scheduler wants the state.
        return (count, self.tables[group][whole_pages - 1]) if count > 0 else None


class MarkingModel(torch.nn.Module):
    """The part of the model on one rank.

    Attributes:
        place: whose KV it computes.
        swaps_blocks: whether a prompt's first two blocks get each other's KV.
        kernel: changes the KV, although the weights stay the same.
        wrong_layers: those in which it has read a wrong byte.
    """

    def __init__(self, layers, place, parallel, caches, tensors):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))
        self.place = place
        self.swaps_blocks = False
        self.kernel = 0
        self.wrong_layers = set()
        self._layers = layers
        self._parallel = parallel
        self._groups = caches.kv_cache_groups
        # [page, kernel block, head, entry, byte]
        self._pages = {
            name: kv.view(torch.uint8).unflatten(0, (caches.num_blocks, -1)).numpy()
            for name, kv in tensors.items()
        }

    def forward(self, chunk):
        positions = np.arange(len(chunk.tokens), dtype=np.uint64)
        prefixes = _mix(np.array(chunk.tokens, np.uint64) + (positions << 32)).cumsum()
        if self.swaps_blocks:
            both = prefixes[: 2 * _SWAPPED_TOKENS]
            both[:] = np.roll(both, _SWAPPED_TOKENS)
        for index, group in enumerate(self._groups):
            for name in self._layers.keys() & group.layer_names:
                run = self._recur if self._layers[name].kind == "state" else self._attend
                run(name, group_spec(group), index, chunk, prefixes)

    def erase(self, page_ids):
        for pages in self._pages.values():
            pages[page_ids] = 0

    def copy_page(self, source, target):
        for pages in self._pages.values():
            pages[target] = pages[source]

    def _attend(self, name, spec, group, chunk, prefixes):
        layer, pages = self._layers[name], self._pages[name]
        slots = map_slots(chunk.end, chunk.tables[group], spec, self._parallel, self.place.dcp)
        first = max(0, chunk.begin - layer.window + 1) if layer.window else 0
        if layer.chunk:
            first = chunk.begin - chunk.begin % layer.chunk
        positions = np.arange(first, chunk.end)
        ends_an_entry = (positions + 1) % layer.entry_tokens == 0
        positions = positions[ends_an_entry & (slots[positions] != ELSEWHERE)]
        page_ids, offsets = np.divmod(slots[positions], spec.block_size)
        blocks, entries = np.divmod(offsets // layer.entry_tokens, pages.shape[3])
        inputs = prefixes[positions + 1] if layer.is_draft else prefixes[positions]
        heads = np.arange(pages.shape[2]) + (0 if layer.is_latent else self.place.heads)
        marks = np.stack([self._marks(name, head, inputs) for head in heads.tolist()], axis=1)
        is_new = positions >= chunk.begin
        pages[page_ids[is_new], blocks[is_new], :, entries[is_new]] = marks[is_new]
        if _NULL_PAGE in page_ids or not np.array_equal(pages[page_ids, blocks, :, entries], marks):
            self.wrong_layers.add(name)

    def _recur(self, name, spec, group, chunk, prefixes):
        """The state after a step is in the page of its last token."""
        pages, previous, last = self._pages[name], chunk.begin - 1, chunk.end - 1
        table, checkpoint = chunk.tables[group], chunk.checkpoint(group, spec.block_size)
        before, after = self._marks(name, self.place.tp, prefixes[[previous, last]])
        if chunk.begin and (pages[table[previous // spec.block_size]] != before).any():
            self.wrong_layers.add(name)
        pages[table[last // spec.block_size]] = after
        if checkpoint and self._layers[name].has_checkpoint:
            count, page_id = checkpoint
            pages[page_id] = self._marks(name, self.place.tp, prefixes[[previous + count]])

    def _marks(self, name, shard, prefixes):
        """Return the bytes of an entry for each prefix."""
        seed = zlib.crc32(repr((name, shard, self.weight.item(), self.kernel)).encode())
        size = self._pages[name].shape[-1]
        words = seed + np.arange(-(-size // 8), dtype=np.uint64)
        return _mix(prefixes[:, None] + words).view(np.uint8)[:, :size] & _FINITE


def _mix(words):
    for _ in range(2):
        words = words * np.uint64(0x9E3779B97F4A7C15)
        words ^= words >> 32
    return words
