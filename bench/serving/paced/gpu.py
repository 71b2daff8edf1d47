"""A simulated GPU: vLLM's forward pass becomes a timed wait that marks and checks pages.

A page's mark depends on all tokens up to its end, on the layer and on the offset. The rest of every
page is the same noise, so KV is a function of the prefix, as a real model's is.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

PAGE_TOKENS: Final = 128
_MARK_STRIDE_WORDS: Final = 509
"""Under 4 KiB, and prime so that marks fall on both keys and values."""
_POSITION_FACTORS: Final = np.random.default_rng(1).integers(1 << 64, size=1 << 17, dtype=np.uint64)

Words = NDArray[np.uint64]


class Counts(NamedTuple):
    """The work of one or more GPUs. `busy_us` is their simulated time."""

    computed_tokens: int
    checked_pages: int
    wrong_pages: int
    busy_us: int = 0


def map_counts(path: Path) -> NDArray[np.int64]:
    """Map a file of `Counts`, which outlasts a killed engine. Creates it if necessary."""
    return np.memmap(path, np.int64, "r+" if path.exists() else "w+", shape=len(Counts._fields))


class Chunk(NamedTuple):
    """A request's share of a step: the tokens from `start` to `end`, and its pages in one group."""

    digests: Words
    start: int
    end: int
    pages: Sequence[int]

    @classmethod
    def of(cls, tokens: NDArray[np.int32], start: int, pages: Sequence[int] = ()) -> Chunk:
        """Return the chunk that computes `tokens[start:]`."""
        return cls(_page_digests(tokens), start, len(tokens), pages)


def _finite(words: Words) -> Words:
    """Make each word four bfloat16 values with a magnitude from 1/128 to 2."""
    return words & np.uint64(0x83FF_83FF_83FF_83FF) | np.uint64(0x3C00_3C00_3C00_3C00)


class MarkedKv:
    """A group of an engine's KV cache, given as [page, word] for each layer.

    Groups share their memory, so they have the same noise. A window changes the marks.
    """

    def __init__(self, layers: Sequence[Words], window: int = 0) -> None:
        self._window = window
        shape = len(layers), 1, layers[0].shape[1]
        noise = np.random.default_rng(0).integers(1 << 64, size=shape, dtype=np.uint64)
        for layer, page in zip(layers, _finite(noise), strict=True):
            layer[:] = page
        self._layers = [layer[:, ::_MARK_STRIDE_WORDS] for layer in layers]
        self._factors = noise[:, :, ::_MARK_STRIDE_WORDS] + np.uint64(window) | np.uint64(1)
        self._previous_ends: dict[str, int] = {}

    def step(self, chunks: Mapping[str, Chunk]) -> Counts:
        """Check the cached pages of requests that start or resume, and mark the computed ones."""
        computed = checked = wrong = 0
        for request, (digests, start, end, pages) in chunks.items():
            first = start // PAGE_TOKENS
            if first and self._previous_ends.get(request) != start:
                begin = max(start - self._window + 1, 0) // PAGE_TOKENS if self._window else 0
                cached = np.array(pages[begin:first])
                found = np.stack([layer[cached] for layer in self._layers])
                wrong += int((found != self._marks(digests[begin:first])).any(axis=(0, 2)).sum())
                checked += len(cached)
            written = np.array(pages[first : len(digests)])
            for layer, marks in zip(self._layers, self._marks(digests[first:]), strict=True):
                layer[written] = marks
            computed += end - start
        self._previous_ends = {request: chunk.end for request, chunk in chunks.items()}
        return Counts(computed, checked, wrong)

    def _marks(self, digests: Words) -> Words:
        """Return [layer, page, mark]."""
        return _finite(self._factors * digests[:, None])


def _page_digests(tokens: NDArray[np.int32]) -> Words:
    """Return a hash of each page's prefix. It is cheap, since a GPU takes no CPU time."""
    terms = (tokens.astype(np.uint64) + np.uint64(1)) * _POSITION_FACTORS[: len(tokens)]
    return np.add.reduceat(terms, range(0, len(tokens), PAGE_TOKENS)).cumsum()


class _Event:
    """A CUDA event for Mooncake's connector. A step has written its pages before it returns."""

    def record(self) -> None:
        pass

    def synchronize(self) -> None:
        pass


def install(counts_path: Path, tokens_per_s: float, step_tokens: int) -> None:
    """Replace vLLM's model runner in this process and in those that it forks."""
    import torch  # noqa: PLC0415  # only the forked processes have it loaded
    from vllm import _custom_ops  # noqa: PLC0415  # likewise
    from vllm.v1.kv_cache_interface import KVCacheGroupSpec  # noqa: PLC0415  # likewise
    from vllm.v1.worker import cpu_worker  # noqa: PLC0415  # likewise

    torch.cuda.Event = _Event
    _custom_ops._supports_onednn = False  # noqa: SLF001  # packing unused weights delays the start
    counts = map_counts(counts_path)

    class PacedRunner(cpu_worker.CPUModelRunner):
        def initialize_kv_cache(self, *arguments: object, **options: object) -> None:
            super().initialize_kv_cache(*arguments, **options)
            self._groups = [self._marked(group) for group in self.kv_cache_config.kv_cache_groups]

        def _marked(self, group: KVCacheGroupSpec) -> MarkedKv:
            modules = self.compilation_config.static_forward_context
            caches = [modules[name].kv_cache for name in group.layer_names]
            layers = [cache.view(len(cache), -1).view(torch.uint64).numpy() for cache in caches]
            return MarkedKv(layers, group.kv_cache_spec.sliding_window or 0)

        def _chunks(self) -> dict[str, Chunk]:
            batch, chunks = self.input_batch, {}
            lengths = np.diff(self.query_start_loc.np)
            for row, request in enumerate(batch.req_ids):
                start = int(batch.num_computed_tokens_cpu[row])
                tokens = batch.token_ids_cpu[row, : start + lengths[row]]
                chunks[request] = Chunk.of(tokens, start)
            return chunks

        def _model_forward(self, positions: torch.Tensor, **_: object) -> torch.Tensor:
            step_s = (step_tokens + len(positions)) / tokens_per_s
            end_s = time.monotonic() + step_s
            chunks, steps = self._chunks(), []
            for group, kv in enumerate(self._groups):
                for request, chunk in chunks.items():
                    chunks[request] = chunk._replace(pages=self.requests[request].block_ids[group])
                steps.append(kv.step(chunks))
            counts[:] += Counts(
                steps[0].computed_tokens,
                sum(step.checked_pages for step in steps),
                sum(step.wrong_pages for step in steps),
                busy_us=round(1e6 * step_s),
            )
            width = self.model_config.get_hidden_size()
            hidden = torch.zeros(len(positions), width, dtype=self.dtype)
            time.sleep(max(end_s - time.monotonic(), 0))
            return hidden

    cpu_worker.CPUModelRunner = PacedRunner
