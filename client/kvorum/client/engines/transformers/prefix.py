"""Reads the longest stored prefix of a prompt into host memory, within a time limit.

The fetch deadline grows with the size of the prefix and with the time that recomputing it would
take, as measured on earlier prompts. A fetch that would be slower than recomputing is skipped.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import numpy as np
import numpy.typing as npt
import torch

from kvorum.client.cluster.usage_meter import unmetered
from kvorum.client.engines.shared.break_even import BreakEven
from kvorum.client.engines.transformers.kv_cache import CacheShape
from kvorum.client.engines.transformers.settings import GeneratorSettings
from kvorum.core.errors import KvorumError

if TYPE_CHECKING:
    from kvorum.client import Client, KeyExtras, MissReason
    from kvorum.client.types.results import LocatedBlock

_LOG: Final = logging.getLogger(__name__)

_FETCH_BASE_S: Final = 0.5
_FETCH_BYTES_PER_S_MIN: Final = 100 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Prefix:
    """Result of reading a prompt's prefix from the cache.

    Attributes:
        kv: [layers, 2, kv_heads, tokens, head_size] in host memory; None if nothing was read.
        tokens: length of the prefix, in whole blocks.
        reason: why the next block is missing; None if every full block was read or none exists.
        lookup_s: duration of the lookup in seconds.
        fetch_s: duration of the fetch in seconds.
        bytes_by_zone: bytes received, by the sending node's zone.
        skipped_tokens: length of a stored prefix that was not fetched, because recomputing it is
            faster.
        blocks: internal: the blocks of the hit, for billing.
    """

    kv: torch.Tensor | None = None
    tokens: int = 0
    reason: MissReason | None = None
    lookup_s: float = 0.0
    fetch_s: float = 0.0
    bytes_by_zone: Mapping[str, int] = field(default_factory=dict)
    skipped_tokens: int = 0
    blocks: tuple[LocatedBlock, ...] = field(default=(), compare=False, repr=False)


class PrefixReader:
    """Reads prefixes through a client whose fingerprint fits `shape`. Failures become misses."""

    def __init__(self, client: Client, shape: CacheShape, settings: GeneratorSettings) -> None:
        self.break_even = BreakEven()
        self.failures: Counter[str] = Counter()
        self._client = client
        self._shape = shape
        self._settings = settings

    def read(self, tokens: npt.NDArray[np.uint32], extras: KeyExtras | None = None) -> Prefix:
        """Look `tokens` up and fetch the longest prefix that the cluster holds."""
        started = time.perf_counter()
        try:
            hit = self._client.lookup(
                tokens,
                budget_s=self._settings.lookup_budget_s,
                lease_s=self._settings.lease_s,
                extras=extras,
            )
        except KvorumError as error:
            return self._miss("lookup", error, lookup_s=time.perf_counter() - started)
        looked_up = time.perf_counter()
        if not hit:
            return Prefix(reason=hit.reason, lookup_s=looked_up - started)
        if self._settings.break_even and not self.break_even.should_fetch(hit.tokens):
            lookup_s = looked_up - started
            return Prefix(skipped_tokens=hit.tokens, reason=hit.reason, lookup_s=lookup_s)
        kv = self._shape.buffer(hit.tokens)
        deadline_s = self.deadline_s(hit.tokens)
        try:
            fetched = self._client.fetch(unmetered(hit), into=kv, deadline_s=deadline_s)
        except KvorumError as error:
            return self._miss("fetch", error, lookup_s=looked_up - started)
        fetch_s = time.perf_counter() - looked_up
        if fetched.tokens:
            self.break_even.observe_fetch(fetched.tokens, fetch_s)
        return Prefix(
            kv=kv[:, :, :, : fetched.tokens] if fetched.tokens else None,
            tokens=fetched.tokens,
            reason=hit.reason if fetched.reason is None else fetched.reason,
            lookup_s=looked_up - started,
            fetch_s=fetch_s,
            bytes_by_zone=dict(fetched.bytes_by_zone),
            blocks=hit.blocks,
        )

    def deadline_s(self, tokens: int) -> float:
        """Return how long a fetch of `tokens` tokens may take, in seconds."""
        settings, recompute_s = self._settings, self.break_even.prefill_s(tokens)
        if recompute_s is None:
            return settings.fetch_deadline_s
        transfer_s = _FETCH_BASE_S + tokens * self._shape.token_bytes / _FETCH_BYTES_PER_S_MIN
        worthwhile_s = max(settings.fetch_min_s or transfer_s, settings.fetch_share * recompute_s)
        return min(settings.fetch_deadline_s, worthwhile_s)

    def _miss(self, call: str, error: KvorumError, *, lookup_s: float) -> Prefix:
        # Cluster failures are misses, so an exception means a bug or a closed client. Generation
        # can continue without the cache.
        self.failures[type(error).__name__] += 1
        _LOG.warning("%s failed, generating without the cache: %s", call, error)
        return Prefix(lookup_s=lookup_s)
