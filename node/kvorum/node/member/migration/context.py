"""Dependencies shared by the migration components, and the cluster-wide migration rate limit."""

from __future__ import annotations

from dataclasses import dataclass

from kvorum.consensus.machines.control.commands import set_policy
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core.errors import UnavailableError
from kvorum.core.pacing.rate_limiter import UNLIMITED_BYTES_PER_S
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.control_view import MIGRATION_RATE_POLICY
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.member.cluster.membership import Membership, MemberState
from kvorum.node.member.groups.groups import Groups
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import Member


@dataclass(frozen=True, slots=True)
class MigrationContext:
    """The node components that migration uses. `standing` is the node's `ServedSlots`."""

    config: NodeConfig
    groups: Groups
    standing: ServedSlots
    driver: EngineClient
    channels: PeerChannels
    lifecycle: Lifecycle
    membership: Membership


def is_up(context: MigrationContext, member: Member) -> bool:
    """Return whether a member is this node, or is not known to be down."""
    is_own = member.name == context.lifecycle.identity.member.name
    return is_own or context.membership.state(member.name) is not MemberState.DOWN


def live_members(context: MigrationContext, shard: int) -> list[Member]:
    """Return the members of a shard that are not known to be down.

    Raises:
        UnavailableError: there is none, so nothing may be dropped or switched.
    """
    live = [one for one in context.standing.map.shard_members(shard) if is_up(context, one)]
    if not live:
        raise UnavailableError(f"all members of shard {shard} are down", field="shard")
    return live


def rate_limit_of(machine: ControlMachine) -> int:
    """Return the rate limit in bytes per second, shared by all migrations."""
    entry = machine.values.policies.get(MIGRATION_RATE_POLICY.encode())
    return decode_rate_limit(None if entry is None else entry.value)


def decode_rate_limit(value: bytes | None) -> int:
    """Return the rate limit for the policy's value, which is None if it was never set."""
    return UNLIMITED_BYTES_PER_S if value is None else int.from_bytes(value, "little")


def set_throttle(bytes_per_s: int) -> bytes:
    """Return the body of a `SET_POLICY` command that sets the rate limit, which must be above 0."""
    return set_policy(MIGRATION_RATE_POLICY, bytes_per_s.to_bytes(8, "little"))
