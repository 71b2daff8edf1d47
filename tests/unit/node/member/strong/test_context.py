"""A shard whose group is not initialized reports "unavailable", not that it owns nothing."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.consensus.machines.command import Kind
from kvorum.consensus.machines.shard.commands import Condition
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.core.errors import UnavailableError
from kvorum.node.engine.events.base import Policy
from kvorum.node.member.strong import manifest_ops
from kvorum.node.member.strong.context import StrongContext
from kvorum.node.member.strong.named_values import NamedValueStore, ValueName
from kvorum.node.member.strong.quotas import StrongQuotas
from kvorum.v1 import common_pb2


class Group:
    """A group whose log is empty, and to which nothing may be proposed."""

    def __init__(self) -> None:
        self.machine = ShardMachine()
        self.now_ms = 0

    def subscribe(self, _: object) -> None:
        return None

    async def submit(self, kind: Kind, *_: object, **__: object) -> None:
        raise AssertionError(kind)


async def test_operations_are_unavailable_before_the_group_is_initialized() -> None:
    anything = cast("Any", None)
    context = StrongContext(cast("Any", Group()), anything, (), 0, (), anything, anything)
    entry = cast("Any", SimpleNamespace(number=1, generation=1, tenant="t", policy=Policy(2)))
    quotas = StrongQuotas(context.group, tuple, dict)
    named_values, name = NamedValueStore(context, anything, quotas), ValueName(entry, "name", 7)
    with pytest.raises(UnavailableError, match="not initialized"):
        _ = context.zones_min
    for size in (5, 1 << 20):
        value = memoryview(bytes(size))
        with pytest.raises(UnavailableError, match="not initialized"):
            await named_values.put(name, value, (Condition.OVERWRITE, 0), 0, 5.0)
    with pytest.raises(UnavailableError, match="not initialized"):
        await named_values.delete(name, 0, 5.0)
    with pytest.raises(UnavailableError, match="not initialized"):
        named_values.find(name)
    with pytest.raises(UnavailableError, match="not initialized"):
        await manifest_ops.delete(context, entry, [common_pb2.BlockRef(key=bytes(64), slot=7)], 5.0)
