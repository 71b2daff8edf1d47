"""Eventual-tier named values are refused where the last write could not win."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.engine.events.base import NamespaceRecord, Policy
from kvorum.node.member.service.named_values import LastWriterValues
from tests.unit.node.fake_node import OPAQUE, SPACE

RECORD = NamespaceRecord(SPACE, OPAQUE, Policy(replicas=1), revision=1)


async def test_at_writer_namespace_refuses_named_values() -> None:
    """Otherwise each zone would read its own last write forever, ignoring later ones elsewhere."""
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
