"""Named values of the eventual tier: where the latest write could not win, there are none."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.engine.events import NamespaceRecord, Policy
from kvorum.node.service.named_values import LastWriterValues
from tests.unit.node.stand import OPAQUE, SPACE

RECORD = NamespaceRecord(SPACE, OPAQUE, Policy(replicas=1), revision=1)


async def test_a_namespace_whose_blocks_stay_at_their_writers_has_no_values() -> None:
    """Each zone would read its own last write for ever, whatever others wrote since."""
    served_slots = SimpleNamespace(serves=lambda _: True)
    values = LastWriterValues(cast("Any", None), cast("Any", served_slots))
    record = replace(RECORD, policy=replace(RECORD.policy, at_writer=True))
    for refused in (
        values.put(record, "name", memoryview(b"x")),
        values.get(record, "name", lambda _: None),
        values.delete(record, "name"),
    ):
        with pytest.raises(InvalidArgumentError) as error:
            await refused
        assert (error.value.field, bool(error.value.limit or error.value.hint)) == (
            "ref.namespace",
            True,
        )
