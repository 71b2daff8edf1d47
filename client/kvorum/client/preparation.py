"""Preparation: makes calls of what a caller passed, once it is in order."""

from __future__ import annotations

import time
from typing import Final

from kvorum.client import arguments
from kvorum.client.calls import FetchCall, LookupCall, StoreCall, ViewCall
from kvorum.client.coded import coded_destination
from kvorum.client.consistency import Consistency, check_consistency
from kvorum.client.destinations import open_destination
from kvorum.client.results import Hit
from kvorum.client.settings import DEFAULT_SETTINGS, ClientSettings
from kvorum.client.sources import open_source
from kvorum.client.tensors import Into, Kv
from kvorum.core import limits
from kvorum.core.extras import KeyExtras, check_extras
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.tokens import Tokens, token_array

_GIB: Final = 1 << 30


class Preparation:
    """Checks arguments; every error is as the methods of `AsyncClient` say.

    Args:
        namespace: name of the client's namespace.
        fingerprint: the client's fingerprint.
        settings: deadlines that a caller left out.
        writer: name of the client's writer; None without one.
    """

    def __init__(
        self, namespace: str, fingerprint: Fingerprint, settings: ClientSettings, writer: str | None
    ) -> None:
        self._namespace = namespace
        self._fingerprint = fingerprint
        self._digests = fingerprint.digest(), fingerprint.alias().digest()
        self._settings = settings
        self._writer = writer

    def lookup(
        self,
        tokens: Tokens,
        budget_s: float | None,
        lease_s: float,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        extras: KeyExtras | str | bytes | None = None,
    ) -> LookupCall:
        """Return a lookup whose arguments are in order; see `lookup`."""
        is_patient = budget_s is None
        if budget_s is None:
            budget_s = self._settings.lookup_budget_s
        else:
            budget_s = arguments.check_seconds(budget_s, 0.0, "budget_s")
        lease_s = arguments.check_lease(lease_s)
        array = token_array(tokens)
        return LookupCall(
            array,
            array.size // self._fingerprint.block_tokens,
            budget_s,
            lease_s,
            consistency=check_consistency(consistency),
            is_patient=is_patient,
            extras=check_extras(extras),
        )

    def fetch(
        self,
        hit: Hit,
        into: Into | None,
        deadline_s: float | None,
        layers: tuple[int, int] | None,
    ) -> FetchCall:
        """Return a fetch whose arguments are in order; see `fetch`."""
        hit = arguments.check_hit(hit, self._namespace, *self._digests)
        sizes = [block.size_bytes for block in hit.blocks]
        limit_s = self._fetch_deadline_s(sum(sizes))
        end = time.monotonic() + arguments.check_seconds(deadline_s, limit_s, "deadline_s")
        layers = arguments.check_layers(layers, self._fingerprint)
        destination = open_destination(into, self._fingerprint, sizes, layers)
        destination = coded_destination(destination, self._fingerprint, layers)
        call = FetchCall(hit, destination, layers, end)
        if self._settings.history is not None:
            call.begun_ns = time.monotonic_ns()
        return call

    def store(
        self,
        tokens: Tokens,
        kv: Kv,
        first_block: int,
        deadline_s: float | None,
        *,
        overwrite: bool,
        extras: KeyExtras | str | bytes | None = None,
    ) -> StoreCall:
        """Return a store whose arguments are in order; see `store`."""
        array = token_array(tokens)
        blocks = array.size // self._fingerprint.block_tokens
        first_block = arguments.check_first_block(first_block, blocks)
        source = open_source(kv, self._fingerprint, blocks - first_block)
        limit_s = self._settings.store_deadline_s
        if limit_s == DEFAULT_SETTINGS.store_deadline_s and blocks - first_block > 1:
            limit_s *= max(1, sum(source.frame_sizes(0)) * (blocks - first_block) / _GIB)
        end = time.monotonic() + arguments.check_seconds(deadline_s, limit_s, "deadline_s")
        writer = arguments.require_writer(self._writer, self._fingerprint)
        return StoreCall(
            array,
            source,
            first_block,
            blocks,
            writer,
            overwrite=bool(overwrite),
            end=end,
            extras=check_extras(extras),
        )

    def view(
        self, hit: Hit, layers: tuple[int, int] | None, lease_s: float, *, verify: bool
    ) -> ViewCall:
        """Return a view whose arguments are in order; see `view`."""
        hit = arguments.check_hit(hit, self._namespace, *self._digests)
        layers = arguments.check_layers(layers, self._fingerprint)
        lease_s = arguments.check_lease(lease_s) or limits.LEASE_S_DEFAULT
        end = time.monotonic() + self._fetch_deadline_s(sum([one.size_bytes for one in hit.blocks]))
        return ViewCall(hit, layers, lease_s, verify=bool(verify), end=end)

    def _fetch_deadline_s(self, size_bytes: int) -> float:
        limit_s = self._settings.fetch_deadline_s
        is_default = limit_s == DEFAULT_SETTINGS.fetch_deadline_s
        return limit_s * max(1, size_bytes / _GIB) if is_default else limit_s
