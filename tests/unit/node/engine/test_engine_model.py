"""The engine against a simple model, through every event.

Goal: in any order of events, a reader gets the bytes of one writer's group or a miss, no retained
block is evicted, all memory is released, and the engine's state is consistent.

Method: hypothesis draws events (`machine*.py`), and `model.py` determines what must be visible. The
arena is simulated with tags, so that memory allocated twice shows as wrong bytes. The invariants of
`invariants.py` are checked after every event.
"""

from __future__ import annotations

from hypothesis import HealthCheck, settings

from kvorum.node.engine.events.blocks import AbortReplica, AbortWriteBatch, EndRead, Tick
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.machine_reads import AdminRules, ReadRules
from tests.unit.node.engine.machine_writes import ReplicaRules


class EngineAgainstModel(ReplicaRules, ReadRules, AdminRules):
    def teardown(self) -> None:
        """With every grant ended and every namespace gone, the arena is one free extent."""
        for grant_id in self.writes:
            self.handle(AbortWriteBatch(grant_id))
        for grant_id in self.replicas:
            self.handle(AbortReplica(grant_id))
        for grant_id in self.reads:
            self.handle(EndRead(grant_id))
        for name in tuple(self.models):
            self.undefine(name)
        self.handle(Tick())
        status = self.engine.status()
        assert (status.used_bytes, status.index_bytes) == (0, 0)
        assert status.largest_free_bytes == status.arena_bytes
        check_invariants(self.engine)


TestEngineAgainstModel = EngineAgainstModel.TestCase
TestEngineAgainstModel.settings = settings(
    max_examples=40,
    stateful_step_count=50,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
