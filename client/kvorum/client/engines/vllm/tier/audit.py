"""The audit on the tier route, which compares rows of the host cache with the cluster's.

With windows or recurrent state, vLLM can start only where the cluster has those. So some prompts
also keep them one block before their end. An audit of another prompt has to start earlier, perhaps
at its first token, and is that much rarer.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from kvorum.client.engines.shared.audit.evidence import Part
from kvorum.client.engines.shared.audit.hit_blocks import ids_of
from kvorum.client.engines.shared.audit.kv_distance import Span
from kvorum.client.engines.vllm.auditor import Auditor
from kvorum.client.engines.vllm.request_state import (
    Audit,
    Contents,
    LoadPhase,
    Lookup,
    RequestState,
)
from kvorum.client.engines.vllm.tier.host_keys import HostKeys
from kvorum.client.engines.vllm.tier.rows import Row, RowStore, StoredRows

_PROMPTS_PER_START: Final = 16
"""One in this many prompts keeps a window or state for audits."""


class AuditedGroups(NamedTuple):
    """The KV cache groups whose rows can be compared.

    The noise of recurrent state is not measured. So a row of `state` is compared only if a faulty
    writer has stored it, and it would otherwise be deleted.
    """

    attention: set[int]
    state: Collection[int] = ()


class TierAudit:
    """Chooses where audits start, and which rows they compare."""

    def __init__(
        self, auditor: Auditor, rows: RowStore, keys: HostKeys, groups: AuditedGroups
    ) -> None:
        self._auditor = auditor
        self._rows = rows
        self._keys = keys
        self._groups = groups.attention
        self._state_groups = groups.state

    def shorten(self, state: RequestState[StoredRows], found: StoredRows, hit_end: int) -> int:
        """Choose whether to audit a hit, and return the end of the tokens to load."""
        end = self._rows.round_up(hit_end)
        start_max = end - self._rows.audit_tokens
        if state.load is LoadPhase.WANTED and start_max >= state.local_tokens:
            start = found.restorable(start_max)
            if start <= self._rows.round_up(state.local_tokens):  # vLLM loads no less than a row
                start = state.local_tokens
            # vLLM would not copy the computed KV over a row that the host cache has.
            if not any(self._keys.is_cached(state.request, group, end) for group in self._groups):
                self._auditor.consider(state, start, end)
        return self._auditor.shorten(state, hit_end)

    def boundary(self, state: RequestState[StoredRows], found: StoredRows) -> int:
        """Return where audits need a request to keep a window or state; 0 for nowhere."""
        if not (self._groups and any(group.is_sparse for group in found.groups.values())):
            return 0
        if state.audit:
            return 0 if state.audit.suspects else state.audit.end  # to compare the windows too
        end = self._rows.hit_end(state.request.num_prompt_tokens - 1)
        group = min(self._groups)
        count = min(end // found.groups[group].tokens, len(found.names[group]))
        if not count or zlib.crc32(found.names[group][count - 1]) % _PROMPTS_PER_START:
            return 0
        return max(0, end - self._rows.audit_tokens)

    def suspect_boundaries(self, state: RequestState[StoredRows], found: StoredRows) -> list[int]:
        """Return the fewest positions whose windows have the suspects that an audit compares."""
        ends = state.audit.window_ends if state.audit else ()
        sparse = {row for row in found.sparse if self._rows.end_of(row) in ends}
        boundaries = []
        while sparse:
            first = min(sparse, key=self._rows.end_of)
            covering = (
                end for end in map(self._rows.round_up, ends) if self._rows.needs(first, end)
            )
            boundaries.append(max(covering, default=self._rows.round_up(self._rows.end_of(first))))
            sparse = {row for row in sparse if self._rows.end_of(row) > boundaries[-1]}
        return boundaries

    def select(
        self, audit: Audit, lookup: Lookup[StoredRows], offered: Mapping[Row, tuple[bytes, int]]
    ) -> dict[Part, list[Row]]:
        """Return the rows of a save to compare, in parts of about a block."""
        found, size = lookup.found, self._rows.audit_tokens
        rows = [
            row
            for row, (key, _) in offered.items()
            if key in audit.copied
            and row in found
            and (row.group in self._groups or self._is_suspect_state(audit, found, row))
            and audit.start <= found.start_of(row) < audit.end
        ]
        if audit.suspects:  # it may have no window, and so lack the first layers
            audit.all_groups = len(self._groups)
        audit.blocks = audit.blocks or lookup.blocks()
        if audit.blocks is not lookup.blocks():  # a repeated lookup may have found other blocks
            return {}
        writers = audit.blocks.writers_of([found.first_block(row) for row in rows])
        parts: dict[Part, list[Row]] = {}
        origin = self._rows.pack_start(audit.start)
        for row, writer in zip(rows, writers, strict=True):
            # A part must include the start of its blocks, by which a difference names them.
            run = self._rows.run_of(found.names, row)
            start = found.start_of(Row(run.group, run.first))
            start -= (start - origin) % size
            parts.setdefault(Part(start, min(start + size, audit.end), writer), []).append(row)
        return dict(sorted(parts.items()))

    def _is_suspect_state(self, audit: Audit, found: StoredRows, row: Row) -> bool:
        if row.group not in self._state_groups or not audit.suspects:
            return False
        return any(block in audit.suspects for block in ids_of(list(found.blocks_of(row))))

    def contents(self, found: StoredRows, parts: Mapping[Part, list[Row]]) -> dict[Part, Contents]:
        """Return the attention groups of each part, and the blocks whose last row it has."""
        contents = {}
        for part, rows in parts.items():
            lasts = [row for row in rows if self._rows.run_of(found.names, row).last == row]
            blocks = [block for row in lasts for block in found.blocks_of(row)]
            groups = {row.group for row in rows} & self._groups
            contents[part] = Contents(groups, ids_of(blocks))
        return contents


def merge_spans(ranks: Iterable[Mapping[int, list[Span]]]) -> dict[int, list[Span]]:
    """Combine the `row_spans` of ranks that map one file. Those with equal KV share their spans."""
    merged: dict[int, list[Span]] = {}
    for by_group in ranks:
        for group, spans in by_group.items():
            merged[group] = sorted({*merged.get(group, ()), *spans})
    return merged
