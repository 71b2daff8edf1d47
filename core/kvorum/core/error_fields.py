"""The values of `KvorumError.field` on which the receiver of an error decides what to do.

Most travel between processes, which may be of different releases, so none may change. Any other
`field` is only for people to read.
"""

from __future__ import annotations

from typing import Final

ALLOW_USERS: Final = "allow_users"
"""With `PermissionDeniedError`: the node does not serve the caller's local user."""
CALLER_INCARNATION: Final = "caller.incarnation"
"""With `IncarnationError`: the caller is an outdated run of its node."""
CLIENT: Final = "client"
"""With `InvalidArgumentError`: the client is closed, or unusable in this process."""
GROUP: Final = "group"
"""With `UnavailableError` or `DeadlineError`: the member has proposed nothing to its group."""
NAMESPACE_NAME: Final = "namespace.name"
"""With `UnavailableError`: the node is starting, and may not know the namespace yet."""
NODE: Final = "node"
"""With `InvalidArgumentError`: the cluster has no such node, or not yet. With `UnavailableError`
from a host node: it has no lease for the namespace."""
OWNER: Final = "KVORUM_OWNER"
"""With `UnavailableError`: another user's program listens at the node's address."""
PIN: Final = "pin"
"""From a host node: the members have not written a pin. The node itself works."""
PINNED_MAX: Final = "engine.pinned_bytes_max"
"""With `OverloadedError`: the node has no room for more pins."""

# Reasons for which a node refuses a strong PUT that it would accept as a call.
PAYLOAD_MAX: Final = "payload_max"
QUOTA_MARGIN: Final = "quota_margin"
STATE_DIR: Final = "state_dir"
