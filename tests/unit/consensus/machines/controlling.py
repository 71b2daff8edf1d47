"""A test log for the control machine."""

from __future__ import annotations

from kvorum.consensus.machines.command import Kind, Outcome, Result
from kvorum.consensus.machines.control import commands
from kvorum.consensus.machines.control.commands import Bootstrap, LeaseGuard
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.namespaces import NamespacePolicy
from kvorum.consensus.machines.control.nodes import NodeState
from kvorum.consensus.machines.encoding import Reader
from kvorum.core.fingerprint import Fingerprint
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import Member
from tests.unit.consensus.machines.manual_commands import (
    remove_node,
)
from tests.unit.consensus.machines.proposing import Log

FINGERPRINT = Fingerprint(
    model="m", weights_revision="ü", tokenizer="t", adapter="none", kv_dtype="float16",
    layout="LKHTD", layers=2, kv_heads=2, head_size=8, rope="none", tp_size=1, pp_size=1,
    cp_size=1, block_tokens=16, codec_class="lossless",
)  # fmt: skip
CANONICAL = FINGERPRINT.canonical()
POLICY = NamespacePolicy(replicas=2)
MEMBERS = tuple(
    Member(f"k-{zone}-{shard}", zone, shard, f"127.0.0.1:{7_000 + 10 * shard + at}")
    for shard in (0, 1)
    for at, zone in enumerate("abc")
)
SLOTS = SlotMap.even(2)


class Control(Log):
    machine: ControlMachine

    def bootstrap(self) -> Control:
        result = self.run(Kind.BOOTSTRAP, Bootstrap("kvorum", 1, SLOTS, MEMBERS).encode())
        assert result.outcome is Outcome.OK
        return self

    def create(self, name: str = "n", policy: NamespacePolicy = POLICY) -> Created:
        body = commands.create_namespace("t", name, CANONICAL, policy)
        return Created(self.run(Kind.CREATE_NAMESPACE, body))

    def delete(self, name: str = "n", if_revision: int = 0) -> Created:
        body = commands.delete_namespace("t", name, if_revision)
        return Created(self.run(Kind.DELETE_NAMESPACE, body))

    def bump(self, if_generation: int = 0) -> Created:
        body = commands.bump_generation("t", "n", if_generation)
        return Created(self.run(Kind.BUMP_GENERATION, body))

    def mark(self, state: NodeState, incarnation: int = 5, name: str = "k-a-0") -> Outcome:
        return self.run(Kind.MARK_NODE, commands.mark_node(name, incarnation, state)).outcome

    def join(self, incarnation: int = 5, member: Member = MEMBERS[0]) -> Outcome:
        return self.run(Kind.JOIN_NODE, commands.join_node(member, incarnation)).outcome

    def acquire(self, holder: str, ttl_ms: int = 100, lease: str = "scale") -> tuple[Outcome, int]:
        return numbered(self.run(Kind.ACQUIRE_LEASE, commands.acquire_lease(lease, holder, ttl_ms)))

    def renew(self, token: int, ttl_ms: int = 100) -> Outcome:
        return self.run(Kind.RENEW_LEASE, commands.renew_lease("scale", token, ttl_ms)).outcome


class Created:
    """The result of a namespace command."""

    def __init__(self, result: Result) -> None:
        self.outcome = result.outcome
        if result.body:
            reader = Reader(result.body)
            self.number, self.revision = reader.u32(), reader.u64()
            self.created, self.generation = reader.u64(), reader.u32()
            reader.end()


def numbered(result: Result) -> tuple[Outcome, int]:
    return result.outcome, int.from_bytes(result.body[:8], "little")


def remove(
    control: Control,
    name: str,
    incarnation: int,
    guard: LeaseGuard = LeaseGuard(),  # noqa: B008
) -> Outcome:  # frozen
    return control.run(Kind.REMOVE_NODE, remove_node(name, incarnation, guard)).outcome
