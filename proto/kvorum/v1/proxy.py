"""The HTTP proxy setting of a node's gRPC channels to its peers and to etcd."""

from __future__ import annotations

import os
from typing import Final

PROXY_VARIABLE: Final = "KVORUM_PEER_PROXY"


def proxy_option() -> tuple[str, str | int]:
    """Return the channel option that uses the proxy in `KVORUM_PEER_PROXY`, or none.

    By default gRPC obeys `https_proxy` and similar variables, even for loopback addresses. Those
    are usually set for internet access, and such a proxy cannot reach the cluster.
    """
    url = os.environ.get(PROXY_VARIABLE)
    return ("grpc.http_proxy", url) if url else ("grpc.enable_http_proxy", 0)
