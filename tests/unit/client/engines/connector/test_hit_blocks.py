"""Where the audit ledger ends a hit."""

import hashlib
import random

import pytest

from kvorum.client.engines.connector.hit_blocks import HitBlocks
from kvorum.client.results import LocatedBlock
from kvorum.core.audit.ledger import EngineRecord, EngineState, Finding, FindingState, Ledger
from kvorum.core.audit.stamps import Stamp
from kvorum.node.engine.index.parts import group_of, groups_of

A, F = 0xA, 0xFFFFFF


def block(name, engine, epoch):
    key = hashlib.sha3_512(name.encode()).digest()
    writer = Stamp(engine, epoch).writer if engine else "an earlier release"
    group = group_of(key, writer, [((4,), b"1234")])
    assert groups_of([key], writer, [(4,)], [b"1234"]) == [group]
    return LocatedBlock(0, key, 0, group, 4, 1, ("node",))


def hit(*stamps, name="prompt"):
    blocks = [block(f"{name} {at}", *stamp) for at, stamp in enumerate(stamps)]
    return HitBlocks(blocks, [128 * at for at in range(len(blocks))], [True] * len(blocks), 2)


def removal(blocks, index, state=FindingState.REMOVED):
    key, start = blocks.anchor(index)
    return Ledger(
        2, (Finding(int(blocks.ids[index]), F, key, start, 128, A, 0, 0, 0, state, epoch=2),)
    )


def test_a_group_names_its_writer():
    assert hit((A, 0), (F, 2), (0, 0)).writers.tolist() == [A, F, 0]


def test_plain_hashes_have_no_stamp():
    generator, plain = random.Random(0), block("", 0, 0)
    blocks = [plain._replace(group=generator.getrandbits(64)) for _ in range(5_000)]
    assert not HitBlocks(blocks, range(5_000), [True] * 5_000, 2).writers.any()


@pytest.mark.parametrize("state", EngineState)
def test_only_the_blocks_of_a_faulty_writer_are_removed(state):
    ledger = Ledger(1, (), (EngineRecord(F, "", state),))
    expected = 128 if state == "faulty_writer" else None
    assert hit((A, 0), (F, 0), (A, 0)).first_removed(ledger) == expected


@pytest.mark.parametrize(
    ("stamps", "expected"),
    [
        pytest.param([(A, 0), (F, 0), (A, 0)], 128, id="still there"),
        pytest.param([(A, 0), (A, 1), (A, 2)], 128, id="saved again from an engine's own cache"),
        pytest.param([(0, 0), (0, 0), (0, 0)], 128, id="no stamps"),
        pytest.param([(A, 0), (A, 2), (A, 0)], 256, id="replaced, with an old dependent"),
        pytest.param([(A, 0), (A, 2), (A, 2)], None, id="all replaced"),
    ],
)
def test_a_removal_covers_the_block_and_its_dependents(stamps, expected):
    ledger = removal(hit((A, 0), (F, 0)), 1)
    assert hit(*stamps).first_removed(ledger) == expected


def test_other_prompts_and_disputed_blocks_are_not_removed():
    blocks = hit((F, 0), (F, 0))
    assert hit((F, 0), (F, 0), name="other").first_removed(removal(blocks, 0)) is None
    assert blocks.first_removed(removal(blocks, 0, FindingState.DISPUTED)) is None


def test_a_dependent_stays_removed_after_the_finding_has_expired():
    assert hit((A, 2), (A, 1)).first_removed(Ledger(2)) == 128


def test_an_epoch_of_a_deleted_namespace_neither_blocks_a_prompt_nor_protects_it():
    blocks = hit((A, 9), (A, 2))
    assert blocks.first_removed(Ledger(2)) is None
    assert blocks.first_removed(removal(blocks, 0)) == 0


def test_a_window_may_be_newer_than_later_blocks_and_is_removed_by_its_position():
    rows = [block("0", A, 0), block("1", A, 0), block("2", A, 0)]
    blocks = HitBlocks([*rows, block("window", F, 1)], [0, 128, 256, 128], [1, 1, 1, 0], 2)
    assert blocks.first_removed(Ledger(2)) is None
    (window,) = blocks.select(writers=[F])
    without_window = HitBlocks(rows, [0, 128, 256], [1, 1, 1], 2)
    assert without_window.first_removed(removal(blocks, window)) == 128


def test_a_miss_has_nothing_to_remove():
    assert hit().first_removed(Ledger(2)) is None
