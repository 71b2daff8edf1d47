"""Decides which of the rows that vLLM offers are saved, and collects them into packs.

A step or a hit can end inside a pack, whose rows then arrive in two jobs. The earlier ones stay in
the host cache until the others arrive.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

from kvorum.client.engines.vllm.interfaces import Request
from kvorum.client.engines.vllm.request_state import Lookup, RequestState
from kvorum.client.engines.vllm.tier.host_keys import HostKeys
from kvorum.client.engines.vllm.tier.rows import Row, RowStore, Run, StoredRows

Places: TypeAlias = dict[Row, tuple[bytes, int]]
"""Rows with their key and slot in the host cache."""


class _Held(NamedTuple):
    """Rows that the host cache keeps for a request, with vLLM's context of it."""

    rows: Places
    context: Any


@dataclass(slots=True)
class Selection:
    """What one job saves.

    Attributes:
        rows: all that its move reads.
        runs: the packs and single rows that it stores.
        tails: see `RowStore.put`.
        held: rows of earlier jobs, which `Packer.end` releases.
    """

    rows: Places = field(default_factory=dict)
    runs: list[Run] = field(default_factory=list)
    tails: list[Row] = field(default_factory=list)
    held: _Held | None = None


class Packer:
    """The unfinished packs of all requests, and the values that are saved or being saved."""

    def __init__(self, rows: RowStore, keys: HostKeys) -> None:
        self._rows = rows
        self._keys = keys
        self._saves_generated = not any(group.is_sparse for group in rows.groups.values())
        self._held: dict[str, _Held] = {}
        self._ends: dict[str, set[int]] = {}
        self._saved: dict[tuple[int, int], tuple[bytes, float]] = {}
        """By the slot of a run's last row and its size: that row's key, and when the save ended."""

    def expect_hits(self, request_id: str, ends: Iterable[int]) -> None:
        """Record where hits of other prompts will end, besides the request's pins."""
        self._ends[request_id] = set(ends)

    def select(
        self,
        state: RequestState[StoredRows],
        lookup: Lookup[StoredRows],
        offered: Places,
        context: Any,
    ) -> Selection:
        """Return what the cluster lacks of the offered rows. Every selection needs an `end`."""
        request, found = state.request, lookup.found
        selection = Selection(held=self._held.pop(request.request_id, None))
        earlier = selection.held.rows if selection.held else {}
        # The request's hashes change with its origin, and its earlier KV is then outdated.
        places = {
            row: place
            for row, place in earlier.items()
            if self._keys.row(request, place[0], context) == row
        }
        places.update(offered)
        whole, unfinished = self._missing_packs(request, found, places)
        shared, own = self._tails(state)
        tails = [row for row in shared if row in places]
        singles = [row for row in own - shared if row in places and row not in found]
        for run in (*whole, *(Run(*row, 1) for row in (*tails, *singles))):
            if not self._is_saved(run, places, lookup.started_s):
                selection.runs.append(run)
                selection.rows.update({row: places[row] for row in run.rows()})
        stored_singly = {run.last for run in selection.runs if run.size == 1}
        packs = set(selection.runs)
        selection.tails = [
            row
            for row in (*tails, *singles)
            if row in stored_singly and (row in shared or self._rows.pack_of(row) in packs)
        ]
        if unfinished:
            self._keys.primary.hold([key for key, _ in unfinished.values()], context)
            self._held[request.request_id] = _Held(unfinished, context)
        return selection

    def start(self, selection: Selection) -> None:
        """Record that a selection is being saved."""
        self._record(selection, math.inf)

    def end(self, selection: Selection, stored_s: float | None = None) -> None:
        """Release a selection. If it has started, `stored_s` is when it was stored, or 0."""
        if stored_s is not None:
            self._record(selection, stored_s)
        self._release(selection.held)

    def forget(self, request_id: str) -> None:
        """Give up the unfinished packs of a request that offers no further rows."""
        self._ends.pop(request_id, None)
        self._release(self._held.pop(request_id, None))

    def release_all(self) -> None:
        """Give up all unfinished packs."""
        while self._held:
            self._release(self._held.popitem()[1])

    def forget_saves(self) -> None:
        """Assume no longer that the cluster has what was saved."""
        self._saved.clear()

    def _missing_packs(
        self, request: Request, found: StoredRows, places: Places
    ) -> tuple[list[Run], Places]:
        """Return the whole packs that the cluster lacks, and the rows of those to be completed.

        A row of a group without packs counts as one.
        """
        packs: dict[Run, Places] = {}
        for row, place in places.items():
            pack = self._rows.pack_of(row)
            if pack.first + pack.size > found.packed(row.group) and row not in found.sparse:
                packs.setdefault(pack, {})[row] = place
        whole, unfinished = [], Places()
        for pack, rows in packs.items():
            if len(rows) == pack.size:
                whole.append(pack)
            elif self._saves_generated or self._is_in_prompt(request, pack):
                unfinished.update(rows)
        return whole, unfinished

    def _is_in_prompt(self, request: Request, pack: Run) -> bool:
        end = request.num_prompt_tokens - self._rows.lookahead
        return self._rows.end_of(pack.last) <= end

    def _tails(self, state: RequestState[StoredRows]) -> tuple[set[Row], set[Row]]:
        """Return the single rows that hits of other prompts need, and those of this prompt."""
        request, hit_end = state.request, self._rows.hit_end
        usable = request.num_prompt_tokens - 1
        pins = (usable if pin.pin_tokens is None else pin.pin_tokens for pin in state.params.pins)
        ends = {hit_end(min(tokens, usable)) for tokens in pins}
        ends.update(self._ends.get(request.request_id, ()))
        shared = {row for end in ends if end for row in self._rows.tail(end)}
        own = {row for at in (usable, usable + 1) for row in self._rows.tail(hit_end(at))}
        return shared, own

    def _is_saved(self, run: Run, places: Mapping[Row, tuple[bytes, int]], since_s: float) -> bool:
        """Return whether another job saves this run, too recently for a lookup at `since_s`."""
        key, slot = places[run.last]
        saved_key, ended_s = self._saved.get((slot, run.size), (None, 0.0))
        return saved_key == key and ended_s > since_s

    def _record(self, selection: Selection, ended_s: float) -> None:
        for run in selection.runs:
            key, slot = selection.rows[run.last]
            self._saved[slot, run.size] = key, ended_s

    def _release(self, held: _Held | None) -> None:
        if held:
            self._keys.primary.release([key for key, _ in held.rows.values()], held.context)
