"""`Capabilities` validates its fields, and the built-in engines implement the protocol."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.offload.isal import IsalEngine
from kvorum.offload.protocol import Algorithm, Capabilities, OffloadEngine
from kvorum.offload.software import SoftwareEngine

GOOD: dict[str, Any] = {"name": "n", "version": "1", "algorithms": frozenset(Algorithm)}


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("name", ""),
        ("name", "n" * 129),
        ("version", None),
        ("algorithms", frozenset()),
        ("algorithms", frozenset({"lz77"})),
        ("interface_version", 0),
        ("batch_items_max", 0),
        ("item_bytes_max", 1_000),
        ("item_bytes_max", 1.5e6),
    ],
)
def test_invalid_capability_is_rejected_by_name(field: str, value: object) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        Capabilities(**{**GOOD, field: value})
    assert caught.value.field == field


def test_built_in_engines_implement_the_protocol() -> None:
    assert isinstance(SoftwareEngine(), OffloadEngine)
    assert isinstance(IsalEngine(), OffloadEngine)
