"""Invariants that must hold after every event, recomputed from the engine's state."""

from __future__ import annotations

from collections import Counter

from kvorum.core import limits
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.index.namespaces import BucketSums
from kvorum.node.engine.index.table import RECODED
from kvorum.node.engine.memory.allocator import GRANULE_BYTES, LIVE, OFFLOADED
from tests.unit.node.engine.blocks import Block


def check_invariants(engine: Engine) -> None:
    """Assert that every part of the engine's state agrees with every other."""
    engine.catch_up()
    blocks = _blocks(engine)
    _check_places(engine, blocks)
    _check_memory(engine, blocks)
    _check_copies(engine, blocks)
    _check_pins(engine, blocks)
    _check_candidates(engine, blocks)
    _check_counters(engine, blocks)
    _check_sums(engine)


def _blocks(engine: Engine) -> list[Block]:
    """Return all visible blocks, those of deleted namespaces included."""
    state = engine._state
    spaces = [*state.namespaces.live(), *state.sweeper._deleted]
    blocks = [Block(state, row) for ns_id in spaces for row in ns_id.rows.values()]
    assert len(set(blocks)) == len(blocks) == state.store.blocks
    for ns_id in spaces:
        for key, row in ns_id.rows.items():
            block = Block(state, row)
            assert block.live
            assert block.key == key
            assert block.namespace is ns_id
    held = {row for group in state.staging for row in group.held}
    held |= {row for grant in engine._replicas._grants.values() for row in grant.held}
    held |= {row for grant in engine._promotions._grants.values() for row in grant.held}
    held |= set(state.unread.rows)
    held |= {row for batch in engine._batch_writes._batches.values() for row in batch.held}
    assert len(state.rows) == len({block.row for block in blocks} | held)
    return blocks


def _check_places(engine: Engine, blocks: list[Block]) -> None:
    """Tree links are mutual and stay inside a segment; an orphan's parent is absent."""
    rows = engine._state.rows
    for block in blocks:
        assert all(child.live and child.parent_row == block for child in block.children)
        assert rows.hot[block.row] == sum(not child.cold for child in block.children)
        parent_row = block.parent_row
        if parent_row is not None:
            assert parent_row.live
            assert block in parent_row.children
            assert parent_row.key == block.parent
            assert parent_row.index == block.index - 1
            assert not block.namespace.first_in_segment(block.index)
            assert rows.used_ms[block.row] <= rows.used_ms[parent_row.row]
        assert block.reachable == (block.line[-1].depth == 0)
        orphan = parent_row is None and block.depth > 0
        assert (block.row in block.namespace.orphans.get(block.parent, ())) == orphan
        assert not orphan or block.parent not in block.namespace.rows
    for namespace in engine._state.namespaces.live():
        for waiting in namespace.orphans.values():
            assert waiting
            assert all(Block(engine._state, row).live for row in waiting)


def _check_memory(engine: Engine, blocks: list[Block]) -> None:
    """Every allocated run has one owner, totals agree, and limits hold."""
    state = engine._state
    runs, parts = state.parts.runs, state.parts
    drains = {run: list(parts.runs_of(run)) for run in state.store._drains}
    draining = [run for chain in drains.values() for run in chain]
    staged = _staged(engine)
    hot = [run for block in blocks if not block.cold for run in block.runs]
    owned = hot + draining + staged
    assert len(set(owned)) == len(owned)
    taken = {offset: size for offset, size, free in parts.allocator.extents() if not free}
    assert {parts.allocator.offset(run): runs.size[run] * GRANULE_BYTES for run in owned} == taken
    assert all(runs.state[run] == LIVE for run in owned)
    assert parts.allocator.used_bytes == sum(taken.values()) <= engine.settings.capacity_bytes
    drained = {run: one.arena_bytes for run, one in state.store._drains.items()}
    assert state.store.draining_bytes == sum(drained.values())
    assert drained == {run: parts.arena_bytes(run) for run in drained}
    assert state.reservations.staged_bytes == sum(runs.size[run] for run in staged) * GRANULE_BYTES
    assert state.reservations.staged_bytes <= engine.settings.staged_bytes_max
    assert state.reservations.index_bytes == sum(parts.cost_of(run) for run in staged)
    index_cost = [run for block in blocks for run in block.runs] + draining
    assert state.store.index_bytes == sum(parts.cost_of(run) for run in index_cost)
    assert (
        state.store.index_bytes + state.reservations.index_bytes <= engine.settings.index_bytes_max
    )
    for namespace in state.namespaces.live():
        used = sum(Block(state, row).arena_bytes for row in namespace.rows.values())
        assert namespace.used_bytes == used
        tenant = namespace.record.id.tenant
        siblings = [one for one in state.namespaces.live() if one.record.id.tenant == tenant]
        for name in ("used_bytes", "staged_bytes", "disk_bytes"):
            total = sum(getattr(one, name) for one in siblings)
            assert getattr(namespace.tenant_usage, name) == total
    assert engine.totals().blocks == sum(len(one.rows) for one in state.namespaces.live())
    for block in blocks:
        assert len(block.runs) == block.namespace.parts
        assert all(runs.owner[run] == block.row for run in block.runs)
        assert all((runs.state[run] == OFFLOADED) == block.cold for run in block.runs)
        is_recoded = bool(state.rows.flags[block.row] & RECODED)
        assert all((run in runs.recoded) == is_recoded for run in block.runs)
    assert runs.recoded.keys() <= set(owned)
    savings = [runs.length[run] - parts.stored_extent(run).size for run in runs.recoded]
    assert runs.saved_bytes == sum(savings)


def _check_copies(engine: Engine, blocks: list[Block]) -> None:
    """Every cold block has a copy, and handles map to blocks one to one."""
    copies = engine._state.store.copies
    assert copies.cold_blocks == sum(block.cold for block in blocks)
    for block in blocks:
        handle = copies.handle(block.row)
        assert handle or not block.cold
        assert not handle or copies.row(handle) == block.row
    assert len(copies) == sum(copies.handle(block.row) > 0 for block in blocks)
    state = engine._state
    for namespace in state.namespaces.live():
        copied = [row for row in namespace.rows.values() if copies.handle(row)]
        assert sorted(namespace.copied_rows) == sorted(copied)
        assert namespace.disk_bytes == sum(map(copies.disk_bytes, copied))
    copied = [block.row for block in blocks if copies.handle(block.row)]
    assert copies.saved_bytes == sum(map(copies.saved_by, copied))
    users = Counter(one for grant in engine._promotions._grants.values() for one in grant.buffers)
    users.update(entry.buffer for entry in state.unread.rows.values())
    users.update(buffer for grant in engine._reads._grants.values() for buffer in grant.buffers)
    del users[None]
    assert all(buffer.users == count for buffer, count in users.items())
    assert state.read_buffers.used_bytes == sum(buffer.size_bytes for buffer in users)


def _staged(engine: Engine) -> list[int]:
    groups = list(engine._state.staging)
    for group in groups:
        assert group.parts or group.open, "a group of nothing"
        assert set(group.parts) < set(range(group.item.parts)), "a complete group that waits"
    staged = [run for group in groups for run in group.parts.values()]
    staged += [grant.run for grant in engine._writes._grants.values()]
    staged += [run for grant in engine._replicas._grants.values() for run in grant.runs]
    staged += [run for grant in engine._promotions._grants.values() for run in grant.runs]
    staged += [
        run for batch in engine._batch_writes._batches.values() for run in batch.runs.values()
    ]
    staged += [run for grant in engine._recode._grants.values() for run in grant.runs]
    opened = Counter(grant.group for grant in engine._writes._grants.values())
    assert {group: group.open for group in groups if group.open} == dict(opened)
    assert set(engine._state.staging._waiting) == set(groups)
    return staged


def _check_pins(engine: Engine, blocks: list[Block]) -> None:
    """A block's pins are those of itself and of its descendants."""
    pins = engine._state.rows.pins
    weights: Counter[Block] = Counter()
    for block in blocks:
        if block.pinned:
            weights.update(block.line)
    assert {block: pins[block.row] for block in blocks if pins[block.row]} == dict(weights)
    pinned_bytes = sum(block.arena_bytes for block in weights)
    assert engine._state.retention.pinned_bytes == pinned_bytes
    state = engine._state
    full_bytes = sum(state.parts.full_bytes(state.rows.run[block.row]) for block in weights)
    assert (state.retention.pinned_full_bytes, state.retention.pinned_blocks) == (
        full_bytes,
        len(weights),
    )
    if state.retention.pin_disk_bytes is None:
        assert pinned_bytes <= engine.settings.pinned_bytes_max


def _check_candidates(engine: Engine, blocks: list[Block]) -> None:
    """Every evictable block is a candidate, unless its lease ended since the last check.

    A candidate that cannot be evicted is leased or being read.
    """
    state = engine._state
    rows, retention, policy = state.rows, state.retention, state.retention.policy
    holds = _holds(engine)
    for block in blocks:
        row = block.row
        assert rows.holds[row] == holds[row]
        free = not block.cold and not rows.hot[row] and not rows.pins[row] and not holds[row]
        assert block.candidate == (row in policy or block.orphaned)
        assert block.known == (block.reachable and not block.cold)
        assert not block.orphaned or not block.reachable
        assert not block.candidate or free
        if free and not rows.readers[row] and not block.parked:
            assert block.candidate
        assert block.parked == (row in retention._parked)
    assert len(policy) == sum(block.candidate and not block.orphaned for block in blocks)
    assert retention.orphans == sum(block.orphaned for block in blocks)
    _check_readers(engine, blocks)


def _check_readers(engine: Engine, blocks: list[Block]) -> None:
    state = engine._state
    read: Counter[int] = Counter()
    for grant in engine._reads._grants.values():
        read.update(grant.runs)
    read.update(run for grant in engine._promotions._grants.values() for run in grant.sources)
    for block in blocks:
        assert state.rows.readers[block.row] == read[state.rows.run[block.row]]
    for run, drain in state.store._drains.items():
        assert drain.readers == read[run] > 0


def _holds(engine: Engine) -> Counter[int]:
    holds: Counter[int] = Counter()
    for group in engine._state.staging:
        holds.update(group.held)
    for replica in engine._replicas._grants.values():
        holds.update(replica.held)
    holds.update(row for grant in engine._promotions._grants.values() for row in grant.held)
    holds.update(list(engine._state.unread.rows))
    holds.update(row for batch in engine._batch_writes._batches.values() for row in batch.held)
    holds.update(engine._state.retention.links.anchors.values())
    return holds


def _check_counters(engine: Engine, blocks: list[Block]) -> None:
    """Blocks added minus blocks removed are present; misses add up; histories are bounded."""
    status, settings = engine.status(), engine.settings
    counters = status.counters
    added = sum(counters[name] for name in ("stored_blocks", "replica_blocks", "restored_blocks"))
    removed = sum(
        counters[name]
        for name in (
            "evicted_blocks",
            "expired_blocks",
            "deleted_blocks",
            "departed_blocks",
            "corrupt_blocks",
            "unnamed_blocks",
        )
    )
    assert added - removed == len(blocks)
    assert status.blocks <= len(blocks)
    misses = status.lookup_misses + counters["read_misses"]
    assert sum(status.misses.values()) == misses
    assert status.history_blocks <= settings.history_blocks_max
    assert status.tombstones <= settings.tombstones_max
    assert status.open_reads <= settings.open_reads_max
    assert len(engine._state.namespaces.live()) <= limits.NAMESPACES_MAX
    for namespace in engine._state.namespaces.live():
        for key in namespace.rows:
            assert namespace.name_tag + key not in engine._state.history._reasons


def _check_sums(engine: Engine) -> None:
    """The anti-entropy digests match the blocks that are present."""
    rows = engine._state.rows
    for namespace in engine._state.namespaces.live():
        fresh = BucketSums()
        for key, row in namespace.rows.items():
            fresh.add(key, rows.slot[row], rows.group[row])
        assert namespace.sums.buckets == fresh.buckets
