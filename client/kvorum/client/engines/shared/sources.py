"""Finds the source of loaded tokens, for the cluster's figures and for an engine's own metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from kvorum.client import Client
from kvorum.client.lowlevel import access
from kvorum.client.types.results import ColdBlock, LocatedBlock
from kvorum.core.status.supply import Source


class SourceRun(NamedTuple):
    """The tokens from the position `start` to that of the next run have this source."""

    start: int
    source: Source


def sources_of(client: Client, blocks: Iterable[LocatedBlock]) -> list[Source]:
    """Return where a lookup of this client has found each block."""
    meta = access.metadata(client)
    home = None if meta is None else meta.home
    local = access.local_nodes(client) if home is None else {home.name}

    def source_of(block: LocatedBlock) -> Source:
        is_local = block.nodes[0] in local
        if isinstance(block, ColdBlock) and (is_local or home is None):
            return Source.DISK
        return Source.MEMORY if is_local else Source.REMOTE

    return list(map(source_of, blocks))


def prompt_runs(client: Client, blocks: Sequence[LocatedBlock]) -> list[SourceRun]:
    """Return a run for each block of a prompt's hit."""
    starts = (block.index * client.fingerprint.block_tokens for block in blocks)
    return list(map(SourceRun, starts, sources_of(client, blocks)))


def count_by_source(runs: Sequence[SourceRun], start: int, end: int) -> Counter[Source]:
    """Divide all tokens from `start` to `end` among ordered runs; the first extends to `start`."""
    inner = (min(max(run.start, start), end) for run in runs[1:])
    tokens = Counter[Source]()
    for run, (first, stop) in zip(runs, pairwise([start, *inner, end]), strict=False):
        if first < stop:
            tokens[run.source] += stop - first
    return tokens
