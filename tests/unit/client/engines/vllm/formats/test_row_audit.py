"""Which rows an audit of a faulty writer's blocks compares, and which blocks that verifies."""

from types import SimpleNamespace

import pytest

from kvorum.client import KeyExtras
from kvorum.client.engines.shared.audit.evidence import Part
from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks, ids_of
from kvorum.client.engines.shared.audit.sampler import AuditMode
from kvorum.client.engines.vllm.formats.row_audit import RowAudit
from kvorum.client.engines.vllm.formats.row_names import Row, RowGrid, RowGroup, Run
from kvorum.client.engines.vllm.formats.row_pages import RowModel
from kvorum.client.engines.vllm.formats.row_store import RowStore
from kvorum.client.engines.vllm.planning.auditor import Auditor
from kvorum.client.engines.vllm.planning.stored_format import RequestPages
from kvorum.client.engines.vllm.request_state import Audit, Contents, Lookup
from kvorum.core.audit.ledger import EngineRecord, EngineState, Ledger
from kvorum.core.audit.stamps import Stamp
from tests.sim.audits.cluster import Cluster, HostOps

FULL, SPARSE, WRITER = 0, 1, 0xF
STATE = Row(SPARSE, 3)
LEDGER = Ledger(1, (), (EngineRecord(WRITER, "", EngineState.FAULTY_WRITER),))


@pytest.fixture
def stored():
    """Two packs of two rows, and the window or state at their end."""
    cluster, prompt = Cluster(), list(range(256))
    groups = {FULL: RowGroup(64, False, 0), SPARSE: RowGroup(64, True, 0)}
    grid = RowGrid(groups, 0, {SPARSE: 1}, pack_tokens_max=128)
    rows = RowStore(HostOps(cluster, 0), grid, dict.fromkeys(groups, 1))
    runs = [Run(FULL, 0, 2), Run(FULL, 2, 2), Run(*STATE, 1)]
    for key in rows.block_keys(rows.grid.names(prompt, KeyExtras()), runs):
        cluster.put(key, 0, Stamp(WRITER, 0).writer, (0,))
    found = rows.find(prompt, KeyExtras())
    blocks = HitBlocks.of(found.placed(), 1)
    lookup = Lookup(found, KeyExtras(), 0.0, 1, lambda: blocks)
    return SimpleNamespace(rows=rows, lookup=lookup, ids=blocks.ids.tolist())


def plan(stored, *, end=256, has_state=False, suspects=()):
    """Return the audit, and the contents of its parts. The request's window is already freed."""
    audit = Audit(0, end, suspects=suspects)
    model = RowModel(1, 1, {SPARSE} if has_state else (), audited_groups={FULL, SPARSE})
    pages = RequestPages([[1, 2, 3, 4], [0] * 4], {(SPARSE, 256): 5}, lambda _: False)
    planner = RowAudit(stored.rows.grid, model, None)
    planned = planner.plan(SimpleNamespace(end_tokens=256), stored.lookup, pages, audit)
    return audit, {comparison.part: comparison.contents for comparison in planned}


@pytest.mark.parametrize("is_suspect", [False, True])
def test_recurrent_state_is_compared_only_as_a_suspect(stored, is_suspect):
    _, parts = plan(stored, has_state=True, suspects=stored.ids * is_suspect)
    (state,) = ids_of([stored.lookup.found.first_block(STATE)])
    assert (state in parts[Part(128, 256, WRITER)].ids) == is_suspect


def test_a_pack_is_not_verified_by_its_first_rows(stored):
    _, parts = plan(stored, end=192)
    assert list(parts.values()) == [Contents({FULL}, stored.ids[:1]), Contents({FULL}, [])]


def test_a_part_without_windows_that_exceeds_the_tighter_limit_is_neither_right_nor_wrong(stored):
    auditor = Auditor(AuditMode.STOP, 16, is_enabled=True)
    audit, parts = plan(stored, suspects=stored.ids[:2])
    audit.add(parts, [[0.0], [0.1]])
    assert auditor._judge(audit)[0] is None
    auditor.conclude("request", audit)
    assert auditor._quarantine.unverified(stored.lookup.blocks(), LEDGER) == [1, 2]
