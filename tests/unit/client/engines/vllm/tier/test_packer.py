"""Which of the offered rows are saved. Rows have 16 tokens, so a pack has 8."""

from types import SimpleNamespace

import pytest

from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.client.engines.vllm.formats.row_store import (
    Names,
    Row,
    RowGroup,
    RowStore,
    Run,
    StoredRows,
)
from kvorum.client.engines.vllm.provenance.origins import salt_hashes
from kvorum.client.engines.vllm.tier.host_keys import HostKeys
from kvorum.client.engines.vllm.tier.packer import Packer
from tests.integration.vllm.fake_offloading import FakeContext, FakeHostCache
from tests.integration.vllm.fakes import PAGE_TOKENS, FakeRequest

GROUPS = {
    0: RowGroup(PAGE_TOKENS, is_sparse=False, extra_rows=0),
    1: RowGroup(PAGE_TOKENS, is_sparse=True, extra_rows=0),
}


class Prefill:
    """One request, whose rows of full attention reach a packer through the host cache."""

    def __init__(self, prompt_tokens, stored_rows=0):
        self.cache = FakeHostCache(64)
        rows = RowStore(None, GROUPS, 1, 0, {1: 8})
        self.packer = Packer(rows, HostKeys(self.cache, rows))
        self.request = FakeRequest(range(prompt_tokens))
        self._context = FakeContext(self.request.request_id)
        self._found = StoredRows(GROUPS, Names(), {0: stored_rows})
        self._found.names.packed = {0: stored_rows // 8 * 8}

    @property
    def held_rows(self):
        return self.cache.slots - self.cache.available()

    def offer(self, numbers, lookup_s=0.0):
        """Return the selection, which has ended without a save."""
        places = {}
        for number in numbers:
            key = self.cache.key(self.request.block_hashes[number], 0)
            self._context.set_offload_key_position(key, (number + 1) * PAGE_TOKENS)
            self.cache.end_write(self.cache.allocate([key]), is_written=True)
            places[Row(0, number)] = key, self.cache.entries[key].slot
        state = SimpleNamespace(request=self.request, params=RequestParams())
        lookup = SimpleNamespace(found=self._found, started_s=lookup_s)
        selection = self.packer.select(state, lookup, places, self._context)
        self.packer.end(selection)
        return selection


def test_a_prompt_is_saved_as_packs_and_the_single_rows_of_its_tail():
    prefill = Prefill(300)
    runs = prefill.offer(range(18)).runs
    assert sorted(runs) == [Run(0, 0, 8), Run(0, 8, 8), Run(0, 16, 1), Run(0, 17, 1)]
    assert prefill.held_rows == 0


def test_what_the_cluster_has_is_not_saved():
    assert Prefill(300, stored_rows=17).offer(range(18)).runs == [Run(0, 17, 1)]


def test_rows_are_held_until_their_pack_is_whole():
    prefill = Prefill(300)
    assert (prefill.offer(range(3)).runs, prefill.held_rows) == ([], 3)
    assert (prefill.offer(range(3, 7)).runs, prefill.held_rows) == ([], 7)
    assert (prefill.offer(range(7, 10)).runs, prefill.held_rows) == ([Run(0, 0, 8)], 2)
    prefill.packer.forget(prefill.request.request_id)
    assert prefill.held_rows == 0


def test_rows_from_before_a_change_of_origin_complete_no_pack():
    prefill = Prefill(300)
    prefill.offer(range(5))
    salt_hashes(prefill.request, "other origin")
    assert (prefill.offer(range(5, 8)).runs, prefill.held_rows) == ([], 3)
    selection = prefill.offer(range(5))
    assert selection.runs == [Run(0, 0, 8)]
    keys = {prefill.cache.key(block_hash, 0) for block_hash in prefill.request.block_hashes[:8]}
    assert {key for key, _ in selection.rows.values()} == keys


def test_the_rows_before_an_expected_hit_are_also_saved_singly():
    prefill = Prefill(300)
    prefill.packer.expect_hits(prefill.request.request_id, [160])
    selection = prefill.offer(range(16))
    assert sorted(selection.tails) == [Row(0, 8), Row(0, 9)]
    assert Run(0, 8, 8) in selection.runs


@pytest.mark.parametrize(
    ("stored_s", "is_repeated"),
    [(None, False), (2.0, False), (0.5, True), (0.0, True)],
    ids=["running", "after the lookup", "before the lookup", "failed"],
)
def test_a_save_is_repeated_only_if_it_has_failed_or_a_lookup_has_missed_it(stored_s, is_repeated):
    prefill = Prefill(300)
    first = prefill.offer(range(8))
    prefill.packer.start(first)
    prefill.packer.end(first, stored_s)
    assert bool(prefill.offer(range(8), lookup_s=1.0).runs) == is_repeated
