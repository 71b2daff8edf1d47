"""Regular work does not grow with the number of namespaces. Method: count the executed lines."""

import sys

import pytest

from kvorum.node.data.host.engine import HostEngine
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Policy, host_leases_ms, longest_host_lease_ms
from kvorum.node.engine.events.blocks import ApplyNamespace, SetQuota, Tick
from kvorum.node.engine.events.cluster import ListChangedPins, SetMirroredSlots
from kvorum.node.engine.events.tiers import SetColdCapacity
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.engine.status import ListUsage
from tests.unit.node.engine.prompts import PAGE, record
from tests.unit.node.engine.steps import define, put

ON_HOSTS = Policy(1, on_hosts=True)


def engine_with(namespaces, kind=Engine):
    """Return an engine with drives and a tenant quota, whose first namespace has a block."""
    engine = kind(EngineSettings(capacity_bytes=64 * PAGE))
    for number in range(namespaces):
        define(engine, f"n{number}", ON_HOSTS)
    engine.handle(SetQuota("t", 32 * PAGE), 0)
    engine.handle(SetColdCapacity(640 * PAGE), 0)
    if kind is Engine:
        put(engine, "n0", "a")
    return engine


def lines_of(work, engine):
    """Return the lines of Python that the second call of `work` executes."""
    count, earlier = 0, sys.gettrace()

    def trace(_frame, event, _argument):
        nonlocal count
        count += event == "line"
        return trace

    work(engine, "b")
    sys.settrace(trace)
    try:
        work(engine, "c")
    finally:
        sys.settrace(earlier)
    return count


def tick(engine, _):
    engine.handle(SetQuota("t", 32 * PAGE), 0)  # both are repeated regularly
    engine.handle(SetColdCapacity(640 * PAGE), 0)
    engine.handle(Tick(), 0)


WORK = {
    "tick": (Engine, tick),
    "store": (Engine, lambda engine, word: put(engine, "n0", word)),
    "totals": (Engine, lambda engine, _: engine.totals()),
    "changed pins": (Engine, lambda engine, _: engine.handle(ListChangedPins(0), 0)),
    "longest lease": (Engine, lambda engine, _: longest_host_lease_ms(engine.namespaces())),
    "renewal": (HostEngine, lambda engine, _: engine.handle(SetMirroredSlots((), 1_000), 0)),
}


@pytest.mark.parametrize("name", WORK)
def test_work_is_the_same_with_many_namespaces(name):
    kind, work = WORK[name]
    few, many = (lines_of(work, engine_with(count, kind)) for count in (1, 200))
    assert many < few + 100


def test_leases_follow_each_change_of_a_record():
    engine = engine_with(1)
    assert longest_host_lease_ms(engine.namespaces()) == 0
    longer = Policy(1, on_hosts=True, host_lease_ms=90_000)
    engine.handle(ApplyNamespace(record("n0", policy=longer, revision=2)), 0)
    assert longest_host_lease_ms(engine.namespaces()) == 90_000
    engine.handle(ApplyNamespace(record("n0", policy=longer, revision=3, deleted=True)), 0)
    assert not host_leases_ms(engine.namespaces())


def test_usage_lists_the_largest_namespaces_in_use():
    engine = engine_with(4)
    for word in "xy":
        put(engine, "n2", word)

    def listed(*fields):
        return [(use.id.name, use.blocks) for use in engine.handle(ListUsage(*fields), 0)[0]]

    assert listed(4) == [("n2", 2), ("n0", 1)]
    assert listed(1) == [("n2", 2)]
    assert listed(1, record("n0").id) == [("n0", 1)]
