"""Migrates slots between two shards' state machines while clients use them and nodes crash.

The state machines, the driver and the migrator are real. Messages between them may be lost or
delayed, or take effect without a response.
"""

from __future__ import annotations

import enum
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

from kvorum.consensus.machines.command import Kind, Outcome, Result
from kvorum.consensus.machines.control.commands import LeaseGuard
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.shard.commands import Condition, DeleteItem, NamedDelete, NamedPut
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.core.errors import OutcomeUnknownError
from kvorum.node.member.groups.housekeeping import ownership_of
from kvorum.node.member.migration.strong import StrongMigrator
from kvorum.node.member.service.migration import PassageService
from kvorum.placement.move_driver import MoveDriver, Order
from kvorum.placement.moves import Action, Batch, MoveStep
from kvorum.v1 import strong_pb2
from tests.unit.consensus.machines.moving import Mover as ControlLog
from tests.unit.consensus.machines.proposing import NAMESPACE, block, key_of, restored, versioned
from tests.unit.consensus.machines.sharding import Shard

SLOTS = (3, 4)
POINTS_MAX = 400


class Dead(enum.Enum):
    """Which node crashes; a shard's member restarts from a snapshot, without earlier changes."""

    SOURCE = enum.auto()
    TARGET = enum.auto()
    DRIVER = enum.auto()
    ALL = enum.auto()


class Fault(NamedTuple):
    """A crash, and after how many points the message in flight arrives; None means never."""

    dead: Dead
    late: int | None


class Register:
    """Client operations on one named value and one block of a slot, and their expected results.

    Attributes:
        waited: the longest run of points at which no shard accepted a write.
    """

    def __init__(self, slot: int) -> None:
        self.slot = slot
        self.waited = self.versions = 0
        self._name = f"value {slot}"
        self._number = self._waits = 0
        self._value: tuple[int, bytes] | None = None  # its version and data
        self._write_id = 0

    def use(self, shards: Sequence[Shard]) -> None:
        """Write and read at every shard that a client may contact."""
        takers = [shard for shard in shards if self._write(shard)]
        assert len(takers) <= 1, "two owners"
        self._waits = 0 if takers else self._waits + 1
        self.waited = max(self.waited, self._waits)
        readers = [one for one in shards if one.machine.slot_ownership.serves_reads(self.slot)]
        assert readers, "no replica serves reads"
        for shard in readers:
            self.check(shard.machine)

    def check(self, machine: ShardMachine) -> None:
        """Check a shard's responses, versions included."""
        found = machine.value(NAMESPACE, self._name)
        assert (None if found is None else (found.version, found.data)) == self._value
        manifest = machine.block(NAMESPACE, key_of(self.slot))
        assert int.from_bytes(manifest.write_id if manifest else b"", "big") == self._write_id

    def _write(self, shard: Shard) -> bool:
        """Write at the current version, or delete every fifth time; then store a block."""
        number, epoch = self._number + 1, shard.machine.ownership.epoch
        version = self._value[0] if self._value else 0
        if number % 5 or not version:
            condition = Condition.IF_VERSION if version else Condition.IF_ABSENT
            data = b"%d" % number
            put = NamedPut(epoch, NAMESPACE, 1, self.slot, self._name, data, condition, version)
            outcome, after = versioned(shard.run(Kind.PUT_NAMED, put.encode()))
        else:
            data, condition = b"", Condition.IF_VERSION
            delete = NamedDelete(epoch, NAMESPACE, self.slot, self._name, condition, version)
            outcome, after = versioned(shard.run(Kind.DELETE_NAMED, delete.encode()))
        if outcome in (Outcome.HELD, Outcome.NOT_OWNER):
            return False
        assert outcome is Outcome.OK, outcome
        assert after > self.versions, "a version comes twice"
        self._number, self.versions = number, after
        self._value = (after, data) if data else None
        self._store(shard, number, epoch)
        return True

    def _store(self, shard: Shard, number: int, epoch: int) -> None:
        if number % 3:
            item = block(self.slot, condition=Condition.OVERWRITE, slot=self.slot, write=number)
            (result,) = shard.commit(item, epoch=epoch)
            assert result.outcome is Outcome.OK
            self._write_id = number
        elif self._write_id:
            gone = DeleteItem(NAMESPACE, key_of(self.slot), self.slot)
            assert shard.delete(gone, epoch=epoch)[0][0] is Outcome.OK
            self._write_id = 0


class World:
    """The two shards, the control group and the network between them; see the module docstring.

    Args:
        faults: the fault to inject at each point.
        cancel_at: the point at which the migration is cancelled.
    """

    def __init__(self, faults: Mapping[int, Fault], cancel_at: int | None = None) -> None:
        self.control = ControlLog(ControlMachine())
        self.control.bootstrap()
        self.shards = [Shard(ShardMachine()), Shard(ShardMachine())]
        self._epoch = 0
        self._apply_map()
        self.registers = [Register(slot) for slot in SLOTS]
        assert self.control.plan(Batch(0, 1, SLOTS)) is Outcome.OK
        self.maps = {0}
        self.point = 0
        self.use()
        self._faults = faults
        self._cancel_at = cancel_at
        self._late: list[tuple[int, Callable[[], object]]] = []
        self._now_ms = 0
        self._take_over()

    @property
    def entry(self) -> Any:
        return self.control.entries[0]

    # ------------------------------------------------------------------ background activity

    def _apply_map(self) -> None:
        """Apply a new map to both shards, as their leaders do immediately."""
        if self.control.machine.epoch == self._epoch:
            return
        cluster_map = self.control.machine.cluster_map()
        assert cluster_map is not None
        self._epoch = cluster_map.epoch
        for number, shard in enumerate(self.shards):
            shard.run(Kind.OWN, ownership_of(cluster_map, number)._replace(zones_min=1).encode())

    def use(self) -> None:
        """Use the slots according to every map that a client may have."""
        self.maps.add(self.control.owner(SLOTS[0]))
        for register in self.registers:
            register.use([self.shards[number] for number in sorted(self.maps)])

    # ------------------------------------------------------------------ driving

    async def run(self) -> None:
        """Drive the move to its end through all faults."""
        while not self.entry.is_over:
            driver, now_ms = self._driver, self._now_ms
            driver.sync(self.control.entries)
            orders = driver.orders(now_ms)
            if not orders:
                self._now_ms = driver.wake_ms() or now_ms
                assert self._now_ms > now_ms, "nothing is ever ordered again"
            for order in orders:
                try:
                    is_done = await self._carry_out(order)
                except OutcomeUnknownError:
                    is_done = False
                driver.report(order, self._now_ms, is_done=is_done)
        for _, arrive in self._late:
            arrive()
        self._check_end()

    def _check_end(self) -> None:
        """Check that only the owner serves the slots, and that the other shard has no data left."""
        owner = self.control.owner(SLOTS[0])
        self.maps = {0, 1}
        self.use()
        for register in self.registers:
            register.check(self.shards[owner].machine)
        other = self.shards[1 - owner].machine
        assert not any(other.slot_ownership.serves_reads(slot) for slot in SLOTS)
        assert (len(other.manifests), len(other.named)) == (0, 0)

    def _take_over(self) -> None:
        """Start a new driver that knows only the control group's state."""
        _, token = self.control.acquire("driver", lease="moves")
        self._driver = MoveDriver(token, bytes_per_s=1 << 50)
        groups = SimpleNamespace(control=self.control)  # a log has its machine, as a replica does
        self._mover = StrongMigrator(self, cast("Any", groups))

    async def _carry_out(self, order: Order) -> bool:
        if isinstance(order.todo, MoveStep):
            step, guard, entry = order.todo, LeaseGuard("moves", order.fence.token), self.entry
            done = self._send(lambda: self.control.step(entry, step, order.step, guard))
            return done in {Outcome.OK, Outcome.ALREADY_STORED}
        if order.todo is Action.AWAIT_REQUESTS:
            self.maps.discard(0)
        return await self._mover.carry_out(order)

    # ------------------------------------------------------------------ the network

    async def submit(self, shard: int, kind: Kind, body: bytes) -> Result:
        """Apply a command to a shard's group; see `Shards`."""
        result = self._send(lambda: self.shards[shard].run(kind, body))
        assert isinstance(result, Result)
        assert result.outcome is not Outcome.MALFORMED
        return result

    async def export(
        self, shard: int, slots: Sequence[int], after: int
    ) -> AsyncIterator[strong_pb2.ExportSlotsResponse]:
        """Yield the responses of the real service."""
        answers: list[strong_pb2.ExportSlotsResponse] = []

        async def write(answer: strong_pb2.ExportSlotsResponse) -> None:
            answers.append(answer)

        async def barrier(_: float) -> None:
            return

        group = SimpleNamespace(machine=self.shards[shard].machine, barrier=barrier)
        host = SimpleNamespace(tier=SimpleNamespace(context=SimpleNamespace(group=group)))
        authorizer = SimpleNamespace(peer=lambda *_: None)
        service = PassageService(cast("Any", authorizer), cast("Any", host), cast("Any", None))
        request = strong_pb2.ExportSlotsRequest(slots=slots, after_revision=after)
        await service.ExportSlots(request, cast("Any", SimpleNamespace(write=write)))
        for answer in answers:
            yield answer

    async def fetch(self, _shard: int, _slots: Sequence[int], bytes_per_s: int) -> list[int | None]:
        """Report that the payloads are present."""
        assert bytes_per_s > 0
        return [0, None, 0]

    def _send(self, arrive: Callable[[], object]) -> object:
        """Deliver a message and return its result, unless a fault is injected.

        Raises:
            OutcomeUnknownError: a fault was injected, so the message may or may not arrive.
        """
        self.point += 1
        self._now_ms += 1
        answer: object = None
        assert self.point < POINTS_MAX, "it does not end"
        if self.point == self._cancel_at:
            self.control.cancel()
        fault = self._faults.get(self.point)
        if fault is None:
            answer = arrive()
        elif fault.late is not None:
            self._late.append((self.point + fault.late, arrive))
        for one in [one for one in self._late if one[0] <= self.point]:
            self._late.remove(one)
            one[1]()
        self._apply_map()
        self.use()
        if fault is not None:
            self._die(fault.dead)
            raise OutcomeUnknownError("no response")
        return answer

    def _die(self, dead: Dead) -> None:
        for number, name in enumerate((Dead.SOURCE, Dead.TARGET)):
            if dead in {name, Dead.ALL}:
                shard = self.shards[number]
                shard.machine = cast("ShardMachine", restored(shard.machine))
        if dead in {Dead.DRIVER, Dead.ALL}:
            self._take_over()
