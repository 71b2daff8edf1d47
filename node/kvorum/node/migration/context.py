"""Ground: what the parts that move slots stand on.

The throttle of all copying that moves cause: a policy of the control group, for all to see.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvorum.consensus.machines import ControlMachine
from kvorum.consensus.machines.control.commands import set_policy
from kvorum.node.cluster.channels import PeerChannels
from kvorum.node.cluster.membership import Membership
from kvorum.node.cluster.slot_map import ServedSlots
from kvorum.node.config import NodeConfig
from kvorum.node.driver import AsyncDriver
from kvorum.node.groups import Groups
from kvorum.node.lifecycle import Lifecycle

POLICY: Final = "moves.bytes_per_s"
BYTES_PER_S: Final = 128 << 20
"""What holds while nobody has set another one."""


@dataclass(frozen=True, slots=True)
class MigrationContext:
    """What the parts that move slots stand on.

    Attributes:
        config: the node's settings.
        groups: the node's consensus groups, and what they decided.
        standing: which slots the node serves.
        driver: the engine.
        channels: opens connections.
        lifecycle: who the node is, and whether it drains.
        membership: who is up.
    """

    config: NodeConfig
    groups: Groups
    standing: ServedSlots
    driver: AsyncDriver
    channels: PeerChannels
    lifecycle: Lifecycle
    membership: Membership


def throttle_of(machine: ControlMachine) -> int:
    """Return the bytes that may be copied in a second, for all moves together."""
    entry = machine.values.policies.get(POLICY.encode())
    return BYTES_PER_S if entry is None else int.from_bytes(entry.value, "little")


def set_throttle(bytes_per_s: int) -> bytes:
    """Return the body of a `SET_POLICY` that sets the throttle, which is above 0."""
    return set_policy(POLICY, bytes_per_s.to_bytes(8, "little"))
