"""Finds the cluster in the files of `kvorum install`, for a user who has no engine's bundle."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from kvorum.core.parsing.documents import parse_toml
from kvorum.core.parsing.values import parse_addresses
from kvorum.system.machine_paths import CONFIG
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.inputs import read_cluster_file, read_file


def cluster_file() -> Path | None:
    """Return the file with the admin token, if this machine has it and the user may read it."""
    path = CONFIG / "cluster.toml"
    return path if os.access(path, os.R_OK) else None


def node_connection(connection: ConnectionOptions) -> ConnectionOptions:
    """Add the endpoints and the certificate of an installed node, if the user may read them."""
    paths = (CONFIG / name for name in ("node.toml", "host.toml"))
    if (path := next((one for one in paths if os.access(one, os.R_OK)), None)) is None:
        return connection
    settings = parse_toml(read_file(path, "settings"), str(path), "settings")
    tls = {
        name: Path(str(settings[name]))
        for name in ("tls_ca", "tls_cert", "tls_key")
        if name in settings
    }
    seeds = settings.get("join") or settings.get("address")
    if not seeds or not all(os.access(file, os.R_OK) for file in tls.values()):
        return connection
    endpoints = parse_addresses(",".join(seeds) if isinstance(seeds, list) else str(seeds), "join")
    if tls and (file := cluster_file()):  # this machine's member may be the one that is down
        endpoints = tuple(one.address for one in read_cluster_file(file).map.shard_members(0))
    return replace(
        connection,
        endpoints=endpoints,
        tls_ca=tls.get("tls_ca"),
        tls_cert=tls.get("tls_cert"),
        tls_key=tls.get("tls_key"),
    )
