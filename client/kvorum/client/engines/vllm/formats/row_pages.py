"""How an engine's rows correspond to its pages."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from kvorum.client.engines.vllm.formats.row_names import RowGrid, Run
from kvorum.client.engines.vllm.formats.stored_rows import StoredRows
from kvorum.client.engines.vllm.planning.stored_format import RequestPages
from kvorum.client.engines.vllm.request_state import RequestState


class RowModel(NamedTuple):
    """What planning needs of an engine besides its `RowGrid`.

    Attributes:
        row_pages: the pages of a row. With a sparse group it is 1.
        block_bytes: the size of the largest block, also of whole rows.
        state_groups: those of recurrent state.
        audited_groups: those of which any layer can be compared.
        retention_tokens: vLLM's `prefix_cache_retention_interval`.
        needs_last_boundary: whether vLLM may keep a prompt's last state where no hit can end.
        spans_hosts: whether any rank may be on another host than the scheduler.
    """

    row_pages: int
    block_bytes: int
    state_groups: Collection[int] = ()
    audited_groups: Collection[int] = ()
    retention_tokens: int | None = 0
    needs_last_boundary: bool = False
    spans_hosts: bool = False


class ComputedRows(NamedTuple):
    """The rows of a request in the step that is being planned."""

    grid: RowGrid
    model: RowModel
    state: RequestState[StoredRows]
    pages: RequestPages

    def pages_of(self, run: Run) -> Sequence[int]:
        """Return the pages of a run that this step or an earlier one computes; none if any is gone.

        A page of recurrent state is overwritten as its request runs. So it counts only if vLLM
        offers it, or if the request starts from it in this step.
        """
        if run.group in self.model.state_groups:
            end = self.grid.end_of(run.last)
            if page := self.pages.states.get((run.group, end)):
                return [page]
            if not end == self.state.start_tokens == self.state.request.num_computed_tokens:
                return []
        first, count = run.first * self.model.row_pages, run.size * self.model.row_pages
        pages = self.pages.tables[run.group][first : first + count]
        return pages if len(pages) == count and all(pages) else []
