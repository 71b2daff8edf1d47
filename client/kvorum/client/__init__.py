"""Client library for inference workers: look up a prompt, fetch its KV and store new blocks.

Exports are imported on first use, so that a command that needs only a part starts quickly.
"""

import importlib
from typing import TYPE_CHECKING

from kvorum.system import forks  # noqa: F401  # must come before any import of grpc

if TYPE_CHECKING:
    from kvorum.client.admin.api import AsyncAdmin, Invalidation, NamespaceInfo
    from kvorum.client.admin.removals import UnconfirmedNode
    from kvorum.client.api.client import AsyncClient
    from kvorum.client.api.named import AsyncNamedValues, NamedValues
    from kvorum.client.api.sync import Client
    from kvorum.client.cluster.checks import NodeHealth
    from kvorum.client.config.policy import Consistency, Locality, NamespacePolicy, Tier
    from kvorum.client.config.settings import ClientSettings, Tls
    from kvorum.client.monitoring.metrics import ClientMetrics
    from kvorum.client.monitoring.stats import ClientStats
    from kvorum.client.types.results import (
        BlockStat,
        Fetched,
        Hit,
        KvView,
        LocatedBlock,
        NamedChange,
        NamedEntry,
        NamedValue,
        NamedWrite,
        NodeLease,
        Pinned,
        StoredBlock,
        StoreOutcome,
        StoreResult,
    )
    from kvorum.client.types.topology import (
        GroupReplica,
        NamespaceUse,
        NodeInfo,
        NodeState,
        NodeStatus,
        PeerLag,
        Topology,
    )
    from kvorum.core.extras import KeyExtras, MediaHash
    from kvorum.core.fingerprint import Fingerprint
    from kvorum.core.lookups.miss_reason import MissReason

__all__ = [
    "AsyncAdmin",
    "AsyncClient",
    "AsyncNamedValues",
    "BlockStat",
    "Client",
    "ClientMetrics",
    "ClientSettings",
    "ClientStats",
    "Consistency",
    "Fetched",
    "Fingerprint",
    "GroupReplica",
    "Hit",
    "Invalidation",
    "KeyExtras",
    "KvView",
    "Locality",
    "LocatedBlock",
    "MediaHash",
    "MissReason",
    "NamedChange",
    "NamedEntry",
    "NamedValue",
    "NamedValues",
    "NamedWrite",
    "NamespaceInfo",
    "NamespacePolicy",
    "NamespaceUse",
    "NodeHealth",
    "NodeInfo",
    "NodeLease",
    "NodeState",
    "NodeStatus",
    "PeerLag",
    "Pinned",
    "StoreOutcome",
    "StoreResult",
    "StoredBlock",
    "Tier",
    "Tls",
    "Topology",
    "UnconfirmedNode",
]

_MODULES = (
    "client.admin.api", "client.api.client", "client.api.named", "client.api.sync",
    "client.cluster.checks", "client.config.policy", "client.config.settings",
    "client.monitoring.metrics", "client.monitoring.stats", "client.types.results",
    "client.types.topology", "core.extras", "core.fingerprint", "core.lookups.miss_reason",
)  # fmt: skip

if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        for path in _MODULES:
            members = vars(importlib.import_module(f"kvorum.{path}"))
            globals().update({export: members[export] for export in members.keys() & __all__})
        return globals()[name]

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
