"""When erasure starts, and when it counts as done."""

from types import SimpleNamespace

from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.node.member.strong.erasure import DELAY_S, URGENT_DELAY_S, Eraser


def test_deletes_share_a_round_that_waits_for_the_log_and_the_payloads():
    machine, collector, requested = ShardMachine(), SimpleNamespace(collected_ms=0), []

    def erase_log(index):
        requested.append(index)
        return erased_index

    eraser = Eraser(machine, collector, erase_log, ())
    for now_s in (0, DELAY_S - 1):
        machine.applied += 1
        machine.removals.entries += 1
        eraser.step(now_s)
    assert not requested
    for index, collected_ms, left in ((1, 1, 2), (2, 0, 2), (2, 1, 0)):
        erased_index, collector.collected_ms = index, collected_ms
        eraser.step(DELAY_S)
        assert list(eraser.counters(DELAY_S).values()) == [left, DELAY_S if left else 0]
    assert set(requested) == {2}


def test_the_log_before_a_restored_snapshot_is_erased():
    machine, source = ShardMachine(), ShardMachine()
    source.applied = 7
    restoration = machine.restore()
    for chunk in source.snapshot():
        restoration.feed(chunk)
    restoration.finish()
    eraser = Eraser(machine, SimpleNamespace(collected_ms=1), lambda index: index, ())
    assert eraser.counters(0)["strong_unerased"]
    eraser.step(URGENT_DELAY_S)
    assert not eraser.counters(URGENT_DELAY_S)["strong_unerased"]
