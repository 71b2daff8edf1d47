"""An in-memory etcd that can lose responses, and the replica components that use it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import grpc

from kvorum.consensus.etcd import schema
from kvorum.consensus.etcd.connection import CallFailedError, EtcdConnection
from kvorum.consensus.etcd.requests import Proposer
from kvorum.consensus.etcd.schema import Keys, ReplicaIncarnation
from kvorum.consensus.etcd.settings import EtcdSettings
from kvorum.consensus.etcd.state import Applier, PendingProposal, Registration, ReplicaState
from tests.unit.consensus.embedded.world import Kv

ME = ReplicaIncarnation("n0", bytes(8))
SETTINGS = EtcdSettings(
    "c", "g", "n0", ("n0", "n1"), ("127.0.0.1:1",), backoff_min_s=0.001, backoff_max_s=0.002
)


class FakeEtcd:
    """Applies transactions to in-memory keys.

    Attributes:
        faults: for the next transactions that write: an error, and whether it comes after them.
        late: transactions that wrote nothing yet and still may; see `arrive`.
    """

    def __init__(self) -> None:
        self.keys: dict[bytes, SimpleNamespace] = {}
        self.revision = 1
        self.faults: list[tuple[grpc.StatusCode, str, bool]] = []
        self.late: list[tuple[list[Any], list[Any], list[Any]]] = []
        self.writes = 0
        self.before_write: Callable[[], object] = lambda: None

    def put(self, key: bytes, value: bytes) -> int:
        self.revision += 1
        self.keys[key] = SimpleNamespace(key=key, value=value, mod_revision=self.revision)
        return self.revision

    async def txn(self, compare: Any, success: Any, failure: Any = ()) -> Any:
        task = (list(compare), list(success), list(failure))
        await asyncio.sleep(0)
        if not task[0]:
            return self._run(*task)
        self.before_write()
        self.writes += 1
        if not self.faults:
            return self._run(*task)
        code, detail, is_after = self.faults.pop(0)
        if is_after:
            self._run(*task)
        else:
            self.late.append(task)
        raise CallFailedError(code, detail)

    async def read(self, *operations: Any) -> tuple[list[Any], int]:
        response = await self.txn((), operations)
        return [each.response_range.kvs for each in response.responses], response.header.revision

    def arrive(self) -> None:
        """Apply the transactions that are still in flight."""
        for task in self.late:
            self._run(*task)
        self.late.clear()

    def _run(self, compare: list[Any], success: list[Any], failure: list[Any]) -> Any:
        succeeded = all(self._mod(each.key) == each.mod_revision for each in compare)
        responses = []
        writes = [
            each.request_put for each in success if each.WhichOneof("request") != "request_range"
        ]
        if succeeded and writes:
            self.revision += 1
            for each in writes:
                self.keys[each.key] = SimpleNamespace(
                    key=each.key, value=each.value, mod_revision=self.revision
                )
        else:
            for each in success if succeeded else failure:
                key = each.request_range.key
                found = [self.keys[key]] if key in self.keys else []
                responses.append(SimpleNamespace(response_range=SimpleNamespace(kvs=found)))
        header = SimpleNamespace(revision=self.revision)
        return SimpleNamespace(succeeded=succeeded, responses=responses, header=header)

    def _mod(self, key: bytes) -> int:
        return self.keys[key].mod_revision if key in self.keys else 0


class ProposerHarness:
    """A leader's proposer on a fake etcd; `follow` simulates its watch."""

    def __init__(self) -> None:
        self.etcd = FakeEtcd()
        self.keys = Keys("kvorum", "g")
        self.machine = Kv()
        self.state = ReplicaState(SETTINGS, ME)
        self.applier = Applier(self.state, self.machine)
        connection = cast("EtcdConnection", self.etcd)
        self.proposer = Proposer(self.state, self.keys, connection, self.applier)
        self.state.renewed_s = asyncio.get_running_loop().time() + 1e6
        self.state.synced = True
        self._numbers = 0
        self.lead(ME)

    def lead(self, incarnation: ReplicaIncarnation) -> None:
        revision = self.etcd.put(self.keys.leader, schema.pack(self.keys.leader, incarnation))
        self.state.leader_key = Registration(incarnation, revision, 1)

    def depose(self) -> None:
        """Make another replica the leader without notifying this one."""
        self.etcd.put(self.keys.leader, b"another")

    def propose(self, command: bytes) -> PendingProposal:
        self._numbers += 1
        proposal = PendingProposal(self._numbers.to_bytes(16), command)
        self.proposer.enqueue(proposal)
        return proposal

    def follow(self) -> None:
        while (key := self.keys.entry(self.state.applied_index + 1)) in self.etcd.keys:
            self.applier.apply(self.state.applied_index + 1, key, self.etcd.keys[key].value)

    async def settle(self, *proposals: PendingProposal) -> list[object]:
        """Run until these proposals complete; return their outcomes."""
        running = asyncio.create_task(self.proposer.run())
        outcomes = asyncio.gather(*(each.future for each in proposals), return_exceptions=True)
        try:
            async with asyncio.timeout(5):
                while not outcomes.done():
                    self.follow()
                    await asyncio.sleep(0.001)
        finally:
            running.cancel()
        return list(await outcomes)
