"""The replicated state machines: pure, deterministic and versioned."""

from kvorum.consensus.machines.base import Machine
from kvorum.consensus.machines.change_feed import Change
from kvorum.consensus.machines.command import (
    NO_CLIENT,
    NO_DEADLINE,
    Kind,
    Outcome,
    Proposal,
    Result,
    Stamper,
    check_command,
    restamped,
)
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.namespaces import NamespaceEntry, NamespacePolicy
from kvorum.consensus.machines.encoding import MalformedError
from kvorum.consensus.machines.sessions import Sequencer
from kvorum.consensus.machines.shard.machine import ShardMachine

__all__ = [
    "NO_CLIENT",
    "NO_DEADLINE",
    "Change",
    "ControlMachine",
    "Kind",
    "Machine",
    "MalformedError",
    "NamespaceEntry",
    "NamespacePolicy",
    "Outcome",
    "Proposal",
    "Result",
    "Sequencer",
    "ShardMachine",
    "Stamper",
    "check_command",
    "restamped",
]
