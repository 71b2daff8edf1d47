"""Where the audit ledger ends a hit."""

import hashlib
import random
from dataclasses import replace

import pytest

from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks, Placed
from kvorum.client.types.results import LocatedBlock
from kvorum.core.audit.ledger import Finding, FindingState, Ledger
from kvorum.core.audit.stamps import Stamp
from kvorum.node.engine.index.parts import group_of, groups_of

A, F = 0xA, 0xFFFFFF


def block(name, engine, epoch):
    key = hashlib.sha3_512(name.encode()).digest()
    writer = Stamp(engine, epoch).writer if engine else "an earlier release"
    group = group_of(key, writer, [((4,), b"1234")])
    assert groups_of([key], writer, [(4,)], [b"1234"]) == [group]
    return LocatedBlock(0, key, 0, group, 4, 1, ("node",))


def hit(*stamps, name="prompt", windows=(), hidden=()):
    """Return blocks of 128 tokens, and a window's row of 16 for each (end, engine, epoch)."""
    blocks = [block(f"{name} {at}", *stamp) for at, stamp in enumerate(stamps)]
    blocks += [block(f"{name} window {end}", *stamp) for end, *stamp in windows]
    ends = [128 * (at + 1) for at in range(len(stamps))] + [end for end, *_ in windows]
    is_chained = [True] * len(stamps) + [False] * len(windows)
    starts = [end - (128 if chained else 16) for end, chained in zip(ends, is_chained, strict=True)]
    return HitBlocks.of(Placed(blocks, starts, ends, is_chained), 2, lambda _: hidden)


def removal(blocks, index, state=FindingState.REMOVED, epoch=2):
    key, start = blocks.anchor(index)
    finding = Finding(int(blocks.ids[index]), F, key, start, 128, A, 0, 0, 0, state, epoch=epoch)
    return Ledger(epoch, (finding,))


def removed(blocks, ledger, wrong=()):
    """Return the starts of the removed blocks."""
    return blocks.starts[blocks.removed(ledger, wrong)].tolist()


def test_a_group_names_its_writer():
    assert hit((A, 0), (F, 2), (0, 0)).writers.tolist() == [A, F, 0]


def test_plain_hashes_have_no_stamp():
    generator, plain = random.Random(0), block("", 0, 0)
    blocks = [plain._replace(group=generator.getrandbits(64)) for _ in range(5_000)]
    placed = Placed(blocks, range(5_000), range(1, 5_001), [True] * 5_000)
    assert not HitBlocks.of(placed, 2).writers.any()


@pytest.mark.parametrize(
    ("stamps", "expected"),
    [
        pytest.param([(A, 0), (F, 0), (A, 0)], [128, 256], id="still there"),
        pytest.param([(A, 0), (A, 1), (A, 2)], [128, 256], id="saved again from an own cache"),
        pytest.param([(0, 0), (0, 0), (0, 0)], [128, 256], id="no stamps"),
        pytest.param([(A, 0), (A, 2), (A, 0)], [256], id="replaced, with an old dependent"),
        pytest.param([(A, 0), (A, 2), (A, 2)], [], id="all replaced"),
    ],
)
def test_a_removal_covers_the_block_and_its_dependents(stamps, expected):
    assert removed(hit(*stamps), removal(hit((A, 0), (F, 0)), 1)) == expected


def test_other_prompts_and_disputed_blocks_are_not_removed():
    blocks = hit((F, 0), (F, 0))
    assert not removed(hit((F, 0), (F, 0), name="other"), removal(blocks, 0))
    assert not removed(blocks, removal(blocks, 0, FindingState.DISPUTED))


def test_a_prefix_that_is_stored_again_after_an_unrelated_removal_costs_nothing():
    assert not removed(hit((A, 1), (A, 0)), removal(hit((F, 0), name="other"), 0, epoch=1))


def test_a_dependent_stays_removed_after_the_finding_has_expired():
    assert removed(hit((A, 2), (A, 1)), Ledger(2)) == [128]


def test_a_later_unrelated_removal_does_not_hide_an_unlisted_one():
    ledger = removal(hit((F, 0), name="other"), 0, epoch=2)
    assert removed(hit((A, 2), (A, 1), (A, 0)), ledger) == [256]


def test_an_epoch_of_a_deleted_namespace_neither_blocks_a_prompt_nor_protects_it():
    blocks = hit((A, 9), (A, 2))
    assert not removed(blocks, Ledger(2))
    assert removed(blocks, removal(blocks, 0)) == [0, 128]


def test_a_window_may_be_newer_than_later_blocks_and_is_removed_by_its_position():
    blocks = hit((A, 0), (A, 0), (A, 0), windows=[(160, F, 1)])
    assert not removed(blocks, Ledger(2))
    (window,) = blocks.select(writers=[F])
    assert removed(hit((A, 0), (A, 0), (A, 0)), removal(blocks, window)) == [128, 256]
    assert removed(blocks, Ledger(2), [window]) == [128, 144, 256]


def test_a_window_does_not_depend_on_the_pack_that_a_later_turn_has_completed():
    assert not removed(hit((A, 0), (A, 2), (A, 2), windows=[(160, A, 0)]), Ledger(2))


def test_an_outdated_window_is_removed_without_the_newer_blocks_after_it():
    assert removed(hit((A, 2), (A, 2), (A, 2), windows=[(160, A, 0)]), Ledger(2)) == [144]


def test_a_pack_is_removed_with_a_single_row_that_it_has_taken_over():
    row = block("single row", F, 0)
    ledger = removal(HitBlocks.of(Placed([row], [144], [160], [True]), 2), 0)
    ledger = Ledger(2, (replace(ledger.findings[0], tokens=16),))
    assert not removed(hit((A, 0), (A, 0), (A, 0)), ledger)
    blocks = hit((A, 0), (A, 0), (A, 0), hidden=[row.key])
    assert removed(blocks, ledger) == [128, 256]
    assert blocks.keys_to_delete([1, 2]) == [*blocks.keys[1:], row.key]


def test_a_miss_has_nothing_to_remove():
    assert not removed(hit(), Ledger(2))
