"""Decides a node's three health checks from facts about it and its shard. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from kvorum.core.status.conditions import SMALLER_PEER

STARTING: Final = "the node is starting"
"""The only reason until the stores are open. Peers of other releases compare this text."""

LEADERLESS_S_MAX: Final = 5.0
"""Time without a leader after which a node is not ready. An election takes about a second."""

DATA_SILENCE_S_MAX: Final = 10.0
"""Time without a response from the data process after which a node is not live."""

BACKLOG_S_MAX: Final = 2.0
"""Age of the oldest unreplicated write beyond which a node is not safe to stop."""


@dataclass(frozen=True, slots=True)
class GroupFacts:
    """This node's replica of a consensus group.

    Attributes:
        halted: why the replica stopped; empty while it runs.
        refused: why a peer rejects it or is rejected; empty if none is.
        leaderless_s: how long it has known no leader; 0 if it knows one.
        caught_up: whether it has applied everything that was committed before the node started.
    """

    name: str
    is_voter: bool = True
    halted: str = ""
    refused: str = ""
    leaderless_s: float = 0.0
    caught_up: bool = True


@dataclass(frozen=True, slots=True)
class PeerFacts:
    """Another member of this node's shard.

    Attributes:
        not_ready: why it is not ready, which includes not responding; empty if it is ready.
        backlog_s: age of the oldest write that it has not acknowledged.
        missing_copies: copies that it did not receive and that repair has not sent yet.
        arena_bytes: the size of its arena; 0 if unknown.
        is_stopped: whether replication to it has stopped.
    """

    name: str
    not_ready: str = ""
    backlog_s: float = 0.0
    missing_copies: int = 0
    arena_bytes: int = 0
    is_stopped: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """Everything that the checks depend on. The defaults describe a healthy node.

    Attributes:
        started: whether the node has opened its groups and stores.
        synced: whether it has received the control state and its shard's slots.
        is_needed: whether its shard serves slots or hosts the control group.
        rejected_by: the peers and groups that know a later incarnation of this node.
        disk_failure: the error that disabled the strong tier's payload store, if any.
        host_problems: why the host's disk, certificates or descriptors stop clients.
        arena_bytes: the size of the arena.
        prefaulting: whether the arena's memory is still being allocated.
        restoring: whether the cold tier's index is still being read.
        needed_bytes: the arena that a peer needs to hold its own blocks and its share of these.
        data_silent_s: time since the data process last responded.
        refills: blocks received so far from each peer that is still refilling this node.
        fetching_payloads: whether it is still fetching the strong payloads that it missed.
        missing_zones: how many more members must finish starting before a strong store has a
            quorum. A member votes before it has opened its payload store.
    """

    started: bool = True
    draining: bool = False
    synced: bool = True
    is_needed: bool = True
    rejected_by: tuple[str, ...] = ()
    disk_failure: str = ""
    host_problems: tuple[str, ...] = ()
    arena_bytes: int = 0
    prefaulting: bool = False
    restoring: bool = False
    needed_bytes: int = 0
    data_silent_s: float = 0.0
    refills: Mapping[str, int] = field(default_factory=dict)
    fetching_payloads: bool = False
    missing_zones: int = 0
    groups: tuple[GroupFacts, ...] = ()
    peers: tuple[PeerFacts, ...] = ()


@dataclass(frozen=True, slots=True)
class Checks:
    """Why each check fails. A check without reasons passes."""

    not_live: tuple[str, ...]
    not_ready: tuple[str, ...]
    not_safe_to_stop: tuple[str, ...]


def decide(facts: Facts) -> Checks:
    """Return the checks. Readiness never depends on one peer, so a lost zone does not spread."""
    not_live = tuple(_not_live(facts))
    if not facts.started:
        return Checks(not_live, (STARTING,), (STARTING,))
    return Checks(not_live, (*not_live, *_not_ready(facts)), tuple(_not_safe_to_stop(facts)))


def _not_live(facts: Facts) -> Iterator[str]:
    # Only what a restart fixes belongs here, because a restart empties the arena.
    if facts.data_silent_s > DATA_SILENCE_S_MAX:
        yield f"the data process has not responded for {facts.data_silent_s:.0f} s"


def _not_ready(facts: Facts) -> Iterator[str]:
    if facts.draining:
        yield "the node is draining"
    for name in facts.rejected_by:
        yield f"{name} knows a later incarnation of this node; stop any duplicate, and restart it"
    if facts.disk_failure:
        yield f"the payload disk failed: {facts.disk_failure}"
    if facts.restoring:
        yield "reading the cold tier's index"
    yield from facts.host_problems
    if facts.prefaulting:
        yield "allocating the arena's memory"
    yield from filter(None, map(_group_problem, facts.groups))
    if not facts.synced:
        yield "waiting for the control group's state"
    for peer, blocks in facts.refills.items():
        yield f"refilling from {peer}: {blocks} blocks so far"
    if facts.fetching_payloads:
        yield "fetching missing strong payloads"
    if facts.missing_zones > 0:
        yield f"waiting for {facts.missing_zones} more of the shard's members to start"


def _group_problem(group: GroupFacts) -> str:
    if group.halted:
        return f"the replica of {group.name} halted: {group.halted}"
    if not group.is_voter:
        why = group.refused or "waiting to meet all members, or to catch up after readmission"
        return f"not a voter of {group.name}: {why}"
    if group.leaderless_s > (LEADERLESS_S_MAX if group.caught_up else 0.0):
        return f"{group.name} has no leader"
    return "" if group.caught_up else f"catching up with {group.name}"


def _not_safe_to_stop(facts: Facts) -> Iterator[str]:
    if not facts.is_needed:
        return
    # Only what waiting can change belongs here. That a shard of one or two has no majority without
    # this node is one of its `stop_costs`.
    for peer in facts.peers:
        if peer.not_ready:
            yield f"{peer.name} is not ready: {peer.not_ready}"
        elif peer.is_stopped:
            yield f"replication to {peer.name} has stopped"
        elif peer.missing_copies:
            yield f"{peer.name} lacks up to {peer.missing_copies} copies until the next repair"
        elif peer.backlog_s > BACKLOG_S_MAX:
            yield f"replication to {peer.name} is {peer.backlog_s:.0f} s behind"
    for peer in facts.peers:
        if 0 < peer.arena_bytes < min(facts.arena_bytes, facts.needed_bytes):
            yield (
                f"{SMALLER_PEER}: {peer.name} has {peer.arena_bytes >> 20} MiB and would need "
                f"{facts.needed_bytes >> 20} MiB"
            )
