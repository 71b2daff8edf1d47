"""Which removals make an engine drop its own caches."""

from dataclasses import replace

import pytest

from kvorum.client.engines.shared.audit.exposure import Exposure
from kvorum.core.audit.ledger import Ledger
from kvorum.core.audit.stamps import UNKNOWN_ENGINE
from tests.unit.client.engines.shared.audit.test_hit_blocks import A, F, hit, removal

OWN = 0xB
LOADED = hit((OWN, 0), (A, 0), (OWN, 0))


@pytest.fixture
def exposure():
    exposure = Exposure(OWN)
    exposure.add(LOADED)
    return exposure


def test_a_removal_counts_up_to_the_last_block_of_another_engine_in_any_version(exposure):
    others = hit((F, 0), (F, 0), (F, 0))
    affected = [exposure.is_affected(removal(others, at, epoch=1), 0) for at in range(3)]
    assert affected == [True, True, False]


def test_other_prompts_and_earlier_removals_do_not_count(exposure):
    assert not exposure.is_affected(removal(hit((F, 0), name="other"), 0, epoch=1), 0)
    assert not exposure.is_affected(removal(LOADED, 0, epoch=1), 1)
    exposure.clear()
    assert not exposure.is_affected(removal(LOADED, 0, epoch=1), 0)


@pytest.mark.parametrize("writer", [OWN, UNKNOWN_ENGINE])
def test_a_block_that_the_engine_may_have_written_counts(writer):
    (finding,) = removal(LOADED, 2, epoch=1).findings
    assert Exposure(OWN).is_affected(Ledger(1, (replace(finding, writer=writer),)), 0)


def test_a_removal_without_keys_counts_after_any_load_from_another_engine(exposure):
    assert exposure.is_affected(Ledger(1), 0)
    alone = Exposure(OWN)
    alone.add(hit((OWN, 0)))
    assert not alone.is_affected(Ledger(1), 0)


def test_a_ledger_that_has_gone_back_counts():
    assert Exposure(OWN).is_affected(Ledger(), 1)
