"""Write machines.json: a log of each state machine, with every result and the digest of the state.

    python -m tests.vectors.make_machines

Every kind of command is in it. A release that reads one of these commands, or answers it, in
another way diverges from replicas of this one: changing this file takes a new version of commands.
`docs/reference/formats.md` says what the bytes are.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from decimal import Decimal
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from kvorum.consensus.machines.base import Machine
from kvorum.consensus.machines.command import Kind, Proposal
from kvorum.consensus.machines.control import commands as control
from kvorum.consensus.machines.control import host_logs
from kvorum.consensus.machines.control.audit import EngineEntry, Update, encode_bodies
from kvorum.consensus.machines.control.billing import (
    HotPrefix,
    Prices,
    Report,
    Totals,
    encode_body,
    encode_import,
)
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.migrations import PlanMoves, StepMove, cancel_moves
from kvorum.consensus.machines.control.namespaces import NamespacePolicy
from kvorum.consensus.machines.control.nodes import NodeState
from kvorum.consensus.machines.encoding import Writer
from kvorum.consensus.machines.shard.commands import (
    CommitItem,
    Condition,
    ConfirmItem,
    DeleteItem,
    NamedDelete,
    NamedPut,
    Ownership,
    encode_commit,
    encode_confirm,
    encode_delete,
    slot_bits,
)
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.consensus.machines.shard.manifests import Manifest, manifest_key
from kvorum.consensus.machines.shard.named_values import NamedValue, Reference, named_key
from kvorum.consensus.machines.shard.slot_export import BLOCK, NAMED, Discard, Import, pack_pages
from kvorum.consensus.machines.shard.slot_ownership import Transition, TransitionSlots
from kvorum.core.pricing import PriceList
from kvorum.placement.hosts.changes import Action, HostChange
from kvorum.placement.moves import Batch, Fence, MoveStep
from kvorum.placement.plan import Move
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import Member
from tests.unit.consensus.machines.manual_commands import (
    move_slots,
    remove_node,
    set_slots,
)

TARGET: Final = Path(__file__).with_name("machines.json")
CLIENT: Final = bytes(range(1, 17))
KEY: Final = bytes(range(64))
OTHER: Final = bytes(range(64, 128))
DIGEST: Final = bytes(range(100, 132))
WRITE: Final = bytes(range(200, 216))
FINGERPRINT: Final = b"kvorum.fingerprint.v1\0 the machine treats it as bytes"

Step = tuple[str, Kind, bytes, Proposal]


def vectors() -> list[dict[str, Any]]:
    """Return the log of each machine."""
    return [
        _log(ShardMachine(), _shard()),
        _log(ControlMachine(), _control()),
        _log(ControlMachine(), _retirement()),
        _log(ControlMachine(), _billing()),
        _log(ControlMachine(), _audit()),
        _log(ControlMachine(), _host_leases()),
        _log(ControlMachine(), _host_logs()),
        _log(ControlMachine(), _level()),
        _log(ControlMachine(), _restored_billing()),
    ]


def _log(machine: Machine, steps: Iterable[Step]) -> dict[str, Any]:
    entries = []
    for index, (name, kind, body, proposal) in enumerate(steps, start=10):
        command = proposal.command(kind, body)
        entries.append(
            {
                "name": name,
                "index": index,
                "command": command.hex(),
                "result": machine.apply(index, command).hex(),
            }
        )
    return {"machine": machine.name, "log": entries, "digest": machine.digest().hex()}


def _shard() -> Iterable[Step]:
    at = Proposal(stamp_ms=1_000, deadline_ms=6_000)
    own = Ownership(3, 2, 3, slot_bits({5, 16_383}))
    first = CommitItem(
        7, KEY, Condition.IF_ABSENT, 0, DIGEST, 4 << 20, 2, 0b011, 5, 1, 2**63 + 1, WRITE
    )
    at_version = first._replace(condition=Condition.IF_VERSION, if_version=2, group=9)
    elsewhere = first._replace(key=OTHER, slot=6)
    named = NamedPut(3, 7, 1, 16_383, "größe/1", b"value", Condition.IF_ABSENT, 0, 60_000)
    large = named._replace(name="big", data=Reference(WRITE, DIGEST, 1 << 25, 0b110))
    dead = Writer().u32(8).u32(2**32 - 1).u64(0).finish()
    session = Proposal(client=CLIENT, sequence=2, lowest=1, stamp_ms=1_500, deadline_ms=6_000)
    yield "own slots", Kind.OWN, own.encode(), at
    yield "open a session", Kind.OPEN_SESSION, b"", Proposal(client=CLIENT, deadline_ms=6_000)
    yield "commit", Kind.COMMIT, encode_commit(3, [first, elsewhere]), session
    yield "the same again", Kind.COMMIT, encode_commit(3, [first, elsewhere]), session
    yield "commit at a version", Kind.COMMIT, encode_commit(3, [at_version, first]), at
    yield "commit of an old epoch", Kind.COMMIT, encode_commit(2, [first]), at
    yield "zones gained and lost", Kind.CONFIRM, encode_confirm([ConfirmItem(7, KEY, 3, 4, 1)]), at
    yield "named value", Kind.PUT_NAMED, named.encode(), at
    yield "named value again", Kind.PUT_NAMED, named.encode(), at
    yield "large named value", Kind.PUT_NAMED, large.encode(), at
    delete = NamedDelete(3, 7, 16_383, "big", Condition.IF_VERSION, 6)
    yield "delete a named value", Kind.DELETE_NAMED, delete.encode(), at
    items = [DeleteItem(7, KEY, 5, Condition.IF_VERSION, 3), DeleteItem(7, OTHER, 5)]
    yield "delete", Kind.DELETE, encode_delete(3, items), at
    yield "invalidate", Kind.SET_NAMESPACE, Writer().u32(7).u32(2).u64(1 << 30).finish(), at
    yield "delete a namespace", Kind.SET_NAMESPACE, dead, at
    yield "time passes", Kind.TICK, b"", Proposal(stamp_ms=7_000)
    yield "too late", Kind.COMMIT, encode_commit(3, [first]), at
    yield "sweep", Kind.SWEEP, Writer().u8(1).u16(3).finish(), Proposal()
    yield "of another machine", Kind.JOIN_NODE, b"", Proposal()
    yield "unused number", Kind.TICK, b"", session
    more = own._replace(epoch=4, slots=slot_bits({5, 6, 16_383}))
    yield "own one more slot", Kind.OWN, more.encode(), Proposal()
    under_way = [one._replace(namespace=9) for one in (first, elsewhere)]
    soon = Proposal(stamp_ms=7_500, deadline_ms=8_000)
    yield "writes that began before", Kind.COMMIT, encode_commit(3, under_way), soon
    yield "close the session", Kind.CLOSE_SESSION, b"", Proposal(client=CLIENT)
    yield from _moves()


def _moves() -> Iterable[Step]:
    """Slots 5 and 6 go to another shard, and come back with what they had."""
    at = Proposal(stamp_ms=8_000, deadline_ms=9_000)
    slots, moved = (5, 6), TransitionSlots(Fence(40, 1), (5, 6), Transition.FREEZE)
    item = CommitItem(
        9, KEY, Condition.OVERWRITE, 0, DIGEST, 4 << 20, 2, 0b011, 5, 1, 2**63 + 1, WRITE
    )
    yield "writes wait", Kind.TURN_SLOTS, moved.encode(), at
    yield "a write that waits", Kind.COMMIT, encode_commit(4, [item]), at
    leave = moved._replace(fence=Fence(40, 2), transition=Transition.RELEASE, epoch=6)
    yield "slots leave", Kind.TURN_SLOTS, leave.encode(), at
    yield "an overtaken turn", Kind.TURN_SLOTS, moved.encode(), at
    yield "nothing is left of them", Kind.DISCARD, Discard(Fence(40, 3), slots).encode(), at
    back = TransitionSlots(Fence(41, 1), slots, Transition.IMPORT, origin=3, shift_ms=-5_000)
    yield "slots come", Kind.TURN_SLOTS, back.encode(), at
    manifest = Manifest(900, DIGEST, 4 << 20, 2, 0b011, 5, 1, 9, WRITE, 1_000)
    (page,) = pack_pages(BLOCK, [(manifest_key(9, KEY), manifest.encode())])
    yield "a block comes", Kind.IMPORT, Import(Fence(41, 1), slots, page).encode(), at
    value = NamedValue(901, 90_000, 12_000, 1, 6, 0, b"value")
    rows = [(named_key(9, "größe/1"), value.encode()), (named_key(9, "gone"), b"")]
    (page,) = pack_pages(NAMED, rows)
    yield "a named value comes", Kind.IMPORT, Import(Fence(41, 1), slots, page).encode(), at
    show = back._replace(transition=Transition.SERVE_READS, revision=1_000, clock_ms=13_500)
    yield "they are read", Kind.TURN_SLOTS, show.encode(), at
    yield (
        "they are owned",
        Kind.TURN_SLOTS,
        back._replace(transition=Transition.ACTIVATE, epoch=9).encode(),
        at,
    )
    yield "a write that waits no more", Kind.COMMIT, encode_commit(8, [item]), at


def _control() -> Iterable[Step]:
    now = Proposal(stamp_ms=1_000)
    members = tuple(
        Member(f"k-{zone}-0", zone, 0, f"10.0.0.{at}:7411") for at, zone in enumerate("abc", 1)
    )
    policy = NamespacePolicy(3, 9_000, 5_000, 1 << 40, 2, 1, 2)
    new = Member("k-a-1", "a", 1, "[::1]:7411")
    guard = control.LeaseGuard("scale", 13)
    command = control.Bootstrap("kvorum", 4, SlotMap.even(1), members)
    create = control.create_namespace("t", "n", FINGERPRINT, policy)
    yield "birth", Kind.BOOTSTRAP, command.encode(), now
    yield "namespace", Kind.CREATE_NAMESPACE, create, now
    yield "namespace again", Kind.CREATE_NAMESPACE, create, now
    change = control.change_namespace("t", "n", policy._replace(replicas=2), 1)
    yield "policy of a namespace", Kind.CHANGE_NAMESPACE, change, now
    yield "invalidation", Kind.BUMP_GENERATION, control.bump_generation("t", "n", 1), now
    yield "node", Kind.JOIN_NODE, control.join_node(new, 77), now
    mark = control.mark_node("k-a-1", 77, NodeState.SUSPECT)
    yield "suspicion", Kind.MARK_NODE, mark, now
    mark = control.mark_node("k-a-1", 77, NodeState.DOWN)
    yield "death", Kind.MARK_NODE, mark, now
    yield "leader", Kind.SET_LEADER, control.set_leader(0, "k-b-0", 12), now
    yield "lease", Kind.ACQUIRE_LEASE, control.acquire_lease("scale", "me", 500), now
    yield "renewal", Kind.RENEW_LEASE, control.renew_lease("scale", 13, 900), now
    moves = move_slots(5, [Move(0, 0, 1)], guard)
    yield "move", Kind.MOVE_SLOTS, moves, now
    yield "slots", Kind.SET_SLOTS, set_slots(6, SlotMap.even(1), guard), now
    yield "removal", Kind.REMOVE_NODE, remove_node("k-a-1", 77), now
    yield "release", Kind.RELEASE_LEASE, control.release_lease("scale", 13), now
    yield "policy", Kind.SET_POLICY, control.set_policy("price", b"0.5", 0), now
    yield "quota", Kind.SET_QUOTA, control.set_quota("t", 1 << 50), now
    yield "end", Kind.DELETE_NAMESPACE, control.delete_namespace("t", "n", 3), now
    target = Member("k-a-1", "a", 1, "10.0.0.9:7411")
    yield "a shard is begun", Kind.JOIN_NODE, control.join_node(target, 78), now
    batches = (Batch(0, 1, (3, 4, 16_383)), Batch(0, 1, (5,)))
    yield "moves to fewer zones", Kind.PLAN_MOVES, PlanMoves(9, batches).encode(), now
    for at, zone in enumerate("bc", 10):
        other = Member(f"k-{zone}-1", zone, 1, f"10.0.0.{at}:7411")
        yield f"zone {zone} of it", Kind.JOIN_NODE, control.join_node(other, 79), now
    yield "moves", Kind.PLAN_MOVES, PlanMoves(11, batches).encode(), now
    yield "cancellation", Kind.CANCEL_MOVES, cancel_moves([30]), now
    for before, after in pairwise(list(MoveStep)[:7]):
        step = StepMove(29, before, after).encode()
        yield f"move: {after.name}", Kind.STEP_MOVE, step, now


def _retirement() -> Iterable[Step]:
    now = Proposal(stamp_ms=1_000)
    members = tuple(Member(f"k-a-{at}", "a", at, f"10.0.0.{at}:7411") for at in range(3))
    bootstrap = control.Bootstrap("kvorum", 1, SlotMap.even(2), members)
    yield "bootstrap", Kind.BOOTSTRAP, bootstrap.encode(), now
    yield "leader", Kind.SET_LEADER, control.set_leader(2, "k-a-2", 7), now
    yield "shard with slots", Kind.RETIRE_SHARD, control.retire_shard(1), now
    yield "empty shard", Kind.RETIRE_SHARD, control.retire_shard(2), now
    yield "empty shard again", Kind.RETIRE_SHARD, control.retire_shard(2), now


def _billing() -> Iterable[Step]:
    now = Proposal(stamp_ms=1_000)
    prices = encode_body(Prices("alpha", "", PriceList(Decimal("0.0000025"))))
    yield "prices", Kind.SET_BILLING, prices, now
    yield "prices again", Kind.SET_BILLING, prices, now
    hot = HotPrefix("alpha", "chat", "system", 256, KEY[:32])
    yield "hot prefix", Kind.SET_BILLING, encode_body(hot), now
    totals = Totals(1, 2_048, 0, Decimal(2_048), Decimal("793.6"))
    reports = [Report("alpha", "chat", 20_000, CLIENT, number, totals) for number in (1, 1, 2)]
    yield "usage with a duplicate", Kind.RECORD_USAGE, encode_body(reports), now


def _audit() -> Iterable[Step]:
    now = Proposal(stamp_ms=1_000)
    create = control.create_namespace("t", "n", FINGERPRINT, NamespacePolicy(replicas=2))
    yield "namespace", Kind.CREATE_NAMESPACE, create, now
    engines = (EngineEntry(0xBAD, "gpu-7", 1_700_000_000_000, 48, is_advisory=False),)
    (body,) = encode_bodies(Update("t", name, 0, b"\x08\x01", engines) for name in "nnx")
    yield "a ledger, a conflict and an unknown namespace", Kind.RECORD_AUDIT, body, now
    (body,) = encode_bodies([Update("t", "n", 0, None, engines)])
    yield "heartbeat", Kind.RECORD_AUDIT, body, now


def _host_leases() -> Iterable[Step]:
    now, policy = Proposal(stamp_ms=1_000), NamespacePolicy(replicas=2, at_writer=4)
    create = control.create_namespace("t", "n", FINGERPRINT, policy)
    yield "an hour", Kind.CREATE_WITH_HOST_LEASE, control.with_host_lease(create, 3_600_000), now
    change = control.change_namespace("t", "n", policy)
    yield "a minute", Kind.CHANGE_WITH_HOST_LEASE, control.with_host_lease(change, 60_000), now
    yield "the lease stays", Kind.CHANGE_NAMESPACE, change, now


def _host_logs() -> Iterable[Step]:
    now, policy = Proposal(stamp_ms=1_000), NamespacePolicy(replicas=2, at_writer=4)
    create = control.create_namespace("t", "n", FINGERPRINT, policy)
    yield "namespace", Kind.CREATE_NAMESPACE, create, now
    kept, gone = host_logs.RosterEntry("gpu-0", 5, True), host_logs.RosterEntry("gpu-1", 6, False)
    roster = [host_logs.Enroll(kept), host_logs.Enroll(gone), host_logs.Forget(gone)]
    yield "two hosts, of which one leaves", Kind.RECORD_HOSTS, host_logs.encode_body(1, roster), now
    actions = (Action.DISCARD, Action.DELETE, Action.OVERWRITE, Action.UNPIN, Action.DELETE)
    changes = [host_logs.Append(HostChange("t", "n", one, 3, 9, bytes(64))) for one in actions]
    yield "changes in a new epoch", Kind.RECORD_HOSTS, host_logs.encode_body(2, changes), now


def _level() -> Iterable[Step]:
    now = Proposal(stamp_ms=1_000)
    yield "level 1", Kind.RAISE_LEVEL, control.raise_level(1), now
    yield "level 0", Kind.RAISE_LEVEL, control.raise_level(0), now


def _restored_billing() -> Iterable[Step]:
    now = Proposal(stamp_ms=1_000)
    lines = (
        b'["prices","alpha","",{"list_price":"0.0000025"}]\n'
        b'["row","alpha","chat",20000,[1,2048,0,"2048","793.6"]]\n'
        b'["restored","alpha","chat",19999,[1,16,0,"16","8"],7]\n'
        b'["reporter","alpha","AAAAAAAAAAAAAAAAAAAAAA==",3,20000]\n'
    )
    yield "a backup", Kind.IMPORT_BILLING, encode_import(8, 9, lines), now
    yield "the same again", Kind.IMPORT_BILLING, encode_import(8, 9, lines), now


if __name__ == "__main__":
    TARGET.write_text(json.dumps(vectors(), indent=1) + "\n", encoding="utf-8")
