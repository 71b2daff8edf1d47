"""The bulk plane: where payload travels, beside gRPC; `docs/wire.md` specifies it.

The data process composes a `BulkServer` of the engine's driver, the arena, and what the control
process tells it: `Sessions` that were opened, and this node's `Role`.
"""

from kvorum.node.bulk.context import Promote
from kvorum.node.bulk.role import Role, shards_of
from kvorum.node.bulk.server import BulkServer, Endpoints
from kvorum.node.bulk.sessions import Sessions
from kvorum.node.bulk.settings import BulkSettings

__all__ = [
    "BulkServer",
    "BulkSettings",
    "Endpoints",
    "Promote",
    "Role",
    "Sessions",
    "shards_of",
]
