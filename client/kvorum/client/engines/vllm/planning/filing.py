"""Holds back the saves of a request with a user or a salt until the users' index has its blocks.

A route names what it saves by *units*: blocks, or runs of rows. A request has one record, which is
first written when it gets pages, and so is normally durable before its prefill has a block. It is
written again if a save has further units, as for generated tokens.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Collection, Hashable
from concurrent import futures
from typing import Any, Final, Generic

from kvorum.client import Client
from kvorum.client.engines.shared.request_filing import Filed, RequestFiling
from kvorum.client.engines.vllm.planning.lookups import HitFinder
from kvorum.client.engines.vllm.request_state import Filing, Found, Lookup, RequestState
from kvorum.client.prompts import ConversationIndex, PinnedPrefixes, PromptStore
from kvorum.client.prompts.records import hashed_name
from kvorum.client.prompts.salts import salt_name
from kvorum.client.prompts.saves import SaveRecord

UNFILED_ERROR: Final = "not saved, because the users' index is unavailable"
_VALID_S: Final = 60.0
"""An older record is written again before a save, which must end within `SAVE_WINDOW_S` of it."""
_DEFER_S: Final = 10.0
"""Generated blocks wait this long for more, or for the request's end, to share one write."""
_LATE_S: Final = 0.25
"""A save whose record takes longer gives up its memory if other requests need that."""
_LAST_WAIT_S: Final = 2.0
"""Wait for the records by an engine that has nothing left to compute, and takes no more steps."""


class SaveGate(Generic[Found]):
    """Decides when saves may start. For the scheduler's thread; only `flush` blocks."""

    def __init__(
        self,
        finder: HitFinder[Found],
        open_store: Callable[[], PromptStore],
        on_end: Callable[[object], None],
    ) -> None:
        self.writes = RequestFiling(open_store)
        self._finder = finder
        self._on_end = on_end

    def expect(self, state: RequestState[Found], lookup: Lookup[Found]) -> None:
        """Start to file the prompt of a request that has got pages."""
        if state.filing is not None:
            return
        request = state.request
        units = self._finder.expected_units(
            lookup.found, min(request.num_tokens, state.save_tokens_max)
        )
        # A user's hit is filed too, because it shows that those blocks are not one user's alone.
        if units or (state.params.user is not None and lookup.found.tokens):
            self._write(state, self.want(state, lookup, units))

    def want(
        self, state: RequestState[Found], lookup: Lookup[Found], units: Collection[Hashable]
    ) -> Filing[Found]:
        """Add the units of a planned save to its request's record."""
        filing = state.filing
        if filing is None or filing.lookup.extras != lookup.extras:
            filing = state.filing = Filing(lookup)
        filing.wanted.update(units)
        return filing

    def check(
        self,
        state: RequestState[Found],
        filing: Filing[Found],
        units: Collection[Hashable],
        *,
        may_defer: bool,
    ) -> Filed:
        """Return whether a save's units are filed, and start that if need be."""
        now_s = time.monotonic()
        if filing.running is not None and filing.running.done():
            record_id, filing.running = filing.running.result(), None
            if record_id is None:
                filing.has_failed = True
            else:
                filing.record_id, filing.durable = record_id, filing.writing
                filing.durable_s = filing.started_s
        if now_s < filing.durable_s + _VALID_S and filing.durable.issuperset(units):
            return Filed.YES
        if filing.running is None and not filing.has_failed:
            request = state.request
            is_generating = request.num_output_tokens and not request.is_finished()
            filing.deferred_s = filing.deferred_s or now_s
            if not (may_defer and is_generating and now_s < filing.deferred_s + _DEFER_S):
                self._write(state, filing)
        if filing.has_failed:
            state.error = state.error or UNFILED_ERROR
            return Filed.NEVER
        return Filed.NOT_YET

    def is_late(self, filing: Filing[Found]) -> bool:
        """Return whether a record's write takes so long that the engine must not wait for it."""
        return filing.running is not None and time.monotonic() > filing.started_s + _LATE_S

    def flush(self, advance: Callable[[], Collection[Filing[Found]]]) -> None:
        """Wait briefly. `advance` checks the waiting saves, and returns what they wait for."""
        deadline_s = time.monotonic() + _LAST_WAIT_S
        while running := [filing.running for filing in advance() if filing.running is not None]:
            if not futures.wait(running, max(deadline_s - time.monotonic(), 0.0)).done:
                return

    def label(self, state: RequestState[Found], lookup: Lookup[Found]) -> None:
        """List a finished request among its user's conversations."""
        params, tokens = state.params, state.request.all_token_ids[:]
        client, spans = self._finder.client, self._finder.spans()
        keys_of = spans.keys if spans else self._finder.block_keys().saved

        def write(store: PromptStore) -> None:
            if keys := keys_of(tokens, lookup.extras):
                index = ConversationIndex(PinnedPrefixes(store, client))
                index.label(str(params.user), params.conversation_id, keys, len(tokens))

        self.writes.run(write)

    def _write(self, state: RequestState[Found], filing: Filing[Found]) -> None:
        if not self.writes.is_working:
            filing.has_failed = True
            return
        filing.writing = frozenset(filing.wanted)
        filing.started_s, filing.deferred_s = time.monotonic(), 0.0
        describe = functools.partial(
            self._describe, self._finder.client, state, filing.lookup, filing.writing
        )
        filing.running = self.writes.write(describe, filing.record_id)
        filing.running.add_done_callback(self._on_end)

    def _describe(
        self,
        client: Client,
        state: RequestState[Found],
        lookup: Lookup[Found],
        units: Collection[Any],
    ) -> SaveRecord:
        """Run in a thread. The request's tokens may grow meanwhile, but do not change."""
        request, params = state.request, state.params
        found = self._finder.describe(lookup.found, request.all_token_ids, lookup.extras, units)
        record = SaveRecord(
            client.namespace,
            time.time(),
            parent=found.parent,
            user="" if params.user is None else hashed_name(params.user, "user"),
            conversation=hashed_name(params.conversation_id, "conversation"),
            salt=salt_name(request.cache_salt) if request.cache_salt else "",
            shared_tokens=params.shared_tokens,
            prompt_tokens=request.num_prompt_tokens,
        )
        return record.with_blocks(found.blocks, found.ends)
