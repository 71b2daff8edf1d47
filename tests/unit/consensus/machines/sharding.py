"""A test log for a shard's machine."""

from __future__ import annotations

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.encoding import Writer
from kvorum.consensus.machines.shard.commands import (
    ConfirmItem,
    DeleteItem,
    NamedPut,
    decode_item_results,
    encode_confirm,
    encode_delete,
)
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.consensus.machines.shard.named_values import Reference
from tests.unit.consensus.machines.proposing import (
    NAMESPACE,
    SOON_MS,
    Log,
    key_of,
)


class Shard(Log):
    machine: ShardMachine

    def find(self, number: int = 1) -> int:
        """The write id of the block that is readable; 0 for none."""
        found = self.machine.block(NAMESPACE, key_of(number))
        return int.from_bytes(found.write_id, "big") if found is not None else 0

    def delete(self, *items: DeleteItem, epoch: int = 1) -> list[tuple[Outcome, int]]:
        result = self.run(Kind.DELETE, encode_delete(epoch, list(items)))
        return [one[:2] for one in decode_item_results(result.body)]

    def confirm(self, *items: ConfirmItem) -> list[tuple[Outcome, int]]:
        result = self.run(Kind.CONFIRM, encode_confirm(list(items)))
        return [(one.outcome, one.zones) for one in decode_item_results(result.body)]

    def namespace(self, generation: int, quota_bytes: int = 0) -> Outcome:
        body = Writer().u32(NAMESPACE).u32(generation).u64(quota_bytes).finish()
        return self.run(Kind.SET_NAMESPACE, body).outcome

    def sweep(self, table: int, parts: int) -> int:
        gone = 0
        for part in range(parts):
            result = self.run(Kind.SWEEP, Writer().u8(table).u16(part).finish())
            gone += int.from_bytes(result.body, "little")
        return gone

    def put_reference(self, name: str, write: int, zones: int = 0b11, **more: int) -> Outcome:
        reference = Reference(write.to_bytes(16, "big"), bytes(32), 1 << 20, zones)
        put = NamedPut(1, NAMESPACE, 1, 5, name, reference)
        more.setdefault("deadline_ms", self.machine.clock_ms + SOON_MS)
        return self.run(Kind.PUT_NAMED, put.encode(), **more).outcome

    def value(self, name: str) -> bytes | None:
        found = self.machine.value(NAMESPACE, name)
        return found.data if found is not None else None
