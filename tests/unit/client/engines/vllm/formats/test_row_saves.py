"""Which rows a request saves in each step. Rows have 16 tokens, a pack has 8 and a window 2."""

from kvorum.client import KeyExtras
from kvorum.client.engines.shared.audit.sampler import AuditMode
from kvorum.client.engines.vllm.formats.row_names import RowGrid, RowGroup
from kvorum.client.engines.vllm.formats.row_pages import RowModel
from kvorum.client.engines.vllm.formats.row_saves import RowSaves
from kvorum.client.engines.vllm.formats.stored_rows import StoredRows
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.stored_format import RequestPages
from kvorum.client.engines.vllm.request_state import Lookup, RequestState
from tests.integration.vllm.fakes import FakeRequest

FULL, SPARSE = 0, 1


class Prefill:
    """A prompt of 300 tokens, or more with longer packs. The page of a row is its number plus 1."""

    def __init__(self, stored_rows=0, *, has_state=False, extra_rows=0, pack=8, **fields):
        groups = {FULL: RowGroup(16, False, extra_rows), SPARSE: RowGroup(16, True, 0)}
        grid = RowGrid(groups, 0, {SPARSE: 1 if has_state else 2}, pack_tokens_max=16 * pack)
        auditor = Auditor(AuditMode.STOP, 16, is_enabled=True)
        self._saves = RowSaves(grid, RowModel(1, 1, {SPARSE} if has_state else ()), auditor)
        request, packed = FakeRequest(range(300 * pack // 8), **fields), stored_rows // pack * pack
        names = grid.names(request.all_token_ids, KeyExtras())
        found = StoredRows(grid, names, {FULL: stored_rows}, {FULL: packed})
        self.state = RequestState(request, 0, 0, request.num_tokens - 1, None, 0.0, start_tokens=0)
        self.state.lookup = Lookup(found, KeyExtras(), 0.0, 0, None)
        self._saves.plan_checkpoints(self.state, 0, ())

    def step(self, end, *, freed_rows=0, states=None, is_saved=lambda _: False):
        """Return the group, the pages of a block and the pages of each segment that it saves."""
        table, self.state.end_tokens = list(range(1, 20)), end
        pages = RequestPages([table, [0] * freed_rows + table[freed_rows:]], states or {}, is_saved)
        segments = self._saves.plan(self.state, self.state.lookup, pages, end)
        return [(segment.group, segment.block_pages, segment.pages) for segment in segments]


PACKS, TAIL, WINDOW = (FULL, 8, [*range(1, 17)]), (FULL, 1, [17, 18]), (SPARSE, 1, [17, 18])


def test_a_prompt_is_saved_as_packs_and_the_single_rows_of_its_last_checkpoint():
    assert Prefill().step(300) == [PACKS, TAIL, WINDOW]


def test_a_pack_is_saved_once_it_is_whole():
    prefill = Prefill()
    assert [prefill.step(end) for end in (120, 160, 170)] == [[], [(FULL, 8, [*range(1, 9)])], []]


def test_a_prompt_that_leaves_a_stored_one_gets_a_checkpoint_there():
    assert Prefill(17).step(300) == [(FULL, 1, [18]), (SPARSE, 1, [16, 17, 18])]


def test_a_prompt_that_leaves_a_stored_one_in_a_long_pack_gets_checkpoints_all_through_it():
    assert Prefill(32, pack=32).state.checkpoints.ends == [512, 640, 768, 896, 1_184]
    assert Prefill(37, pack=32).state.checkpoints.ends == [592, 1_184]


def test_the_rows_before_a_checkpoint_inside_a_pack_are_also_saved_singly():
    saved = Prefill(shared_prefix_boundary=160).step(300)
    assert saved == [PACKS, (FULL, 1, [9, 10, 17, 18]), (SPARSE, 1, [9, 10, 17, 18])]


def test_a_checkpoint_with_a_freed_page_is_not_saved():
    assert Prefill().step(300, freed_rows=17) == [PACKS]


def test_state_is_saved_only_from_a_page_that_vllm_offers():
    assert Prefill(has_state=True).step(300) == [PACKS]
    saved = Prefill(has_state=True).step(288, states={(SPARSE, 288): 30})
    assert saved == [PACKS, TAIL, (SPARSE, 1, [30])]


def test_the_extra_row_of_a_draft_model_follows_in_the_next_step():
    prefill = Prefill(extra_rows=1)
    assert prefill.step(272) == [PACKS, (FULL, 1, [17]), (SPARSE, 1, [16, 17])]
    assert prefill.step(300, freed_rows=16) == [(FULL, 1, [18])]


def test_what_another_request_saves_is_not_saved_again():
    assert Prefill().step(300, is_saved=lambda page: page <= 16) == [TAIL, WINDOW]
