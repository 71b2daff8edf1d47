"""The bulk plane: the binary protocol that carries payload; see `docs/reference/wire.md`.

A request passes `reactor` (sockets and framing), `connection` (scheduling) and `handler`
(dispatch), and then `lookup`, `get`, `put`, `view` or `staging`. `server` accepts connections. The
control process supplies the `Sessions` and this node's `Role`.

Runs in the data process.
"""

from kvorum.node.bulk.cold_tier import Promote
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
