"""`choose` selects software by default and when the named engine is rejected."""

from __future__ import annotations

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.offload import Algorithm, OffloadSettings, RefusalReason, choose


def test_software_is_the_default() -> None:
    engine = choose()
    assert (engine.name, engine.refusal) == ("software", None)
    assert engine.crc32c([b"123456789"]) == [0xE3069283]
    engine.close()


def test_isal_handles_deflate_and_software_the_rest() -> None:
    engine = choose(OffloadSettings(engine="isal"), {Algorithm.DEFLATE})
    assert engine.name == "isal"
    engine.compress(Algorithm.DEFLATE, [b"abc"])
    engine.compress(Algorithm.ZSTD, [b"abc"])
    assert (engine.stats.plugin.items, engine.stats.software_items) == (1, 1)
    engine.close()


def test_rejected_engine_is_reported_and_replaced_by_software() -> None:
    engine = choose(OffloadSettings(engine="isal"), {Algorithm.ZSTD})
    assert engine.name == "software"
    assert engine.refusal is not None
    assert engine.refusal.reason is RefusalReason.MISSING_ALGORITHMS
    assert engine.crc32c([b"123456789"]) == [0xE3069283]
    engine.close()


def test_strict_mode_raises_for_a_missing_engine() -> None:
    with pytest.raises(UnavailableError, match="not_found") as caught:
        choose(OffloadSettings(engine="nowhere", strict=True))
    assert caught.value.field == "settings.engine"
