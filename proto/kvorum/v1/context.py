"""The context that every gRPC request carries."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvorum.core import limits
from kvorum.v1 import (
    common_pb2,
)

if TYPE_CHECKING:  # these load NumPy, which a node's control process does without
    pass


def request_context(map_digest: bytes) -> common_pb2.RequestContext:
    """Return the context that every request carries."""
    return common_pb2.RequestContext(
        protocol_version=limits.PROTOCOL_VERSION, map_digest=map_digest
    )
