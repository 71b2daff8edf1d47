"""Block placement: slots, members, the cluster file and migration plans. Does no I/O."""

from kvorum.core.keys import SECRET_BYTES
from kvorum.core.parsing.values import split_address
from kvorum.placement.cluster_file import DEFAULT_TENANT, ClusterFile
from kvorum.placement.moves import Action, Batch, MoveStep, Moving
from kvorum.placement.plan import Move, apply, plan
from kvorum.placement.slots import SlotMap, SlotRun
from kvorum.placement.tenancy import NamespaceSpec, Tenant
from kvorum.placement.topology import ClusterMap, Member

__all__ = [
    "DEFAULT_TENANT",
    "SECRET_BYTES",
    "Action",
    "Batch",
    "ClusterFile",
    "ClusterMap",
    "Member",
    "Move",
    "MoveStep",
    "Moving",
    "NamespaceSpec",
    "SlotMap",
    "SlotRun",
    "Tenant",
    "apply",
    "plan",
    "split_address",
]
