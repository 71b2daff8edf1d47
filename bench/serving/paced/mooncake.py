"""Mooncake Store over TCP: a master, and on each host a store with memory and a disk.

Its transfer engine listens on all addresses, so the benchmark runs in its own network namespace.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from bench.serving.paced.workloads import HOST_DISK_BYTES, HOST_MEMORY_BYTES, HOSTS
from bench.serving.systems import start_all
from kvorum.tools.engine.process import ProcessGroup
from kvorum.tools.local.ports import LOOPBACK, free_ports
from tests.engines.environments import ROOT

PACKAGES: Final = ROOT / ".venv" / "engines" / "mooncake"
"""Where `make` installs it, for either of the environments that have vLLM."""
_METADATA: Final = "P2PHANDSHAKE"
_TRANSPORT: Final = {"MC_TCP_ENABLE_CONNECTION_POOL": "1"}
# Its defaults suit far more memory: blocks would be evicted long before they are written.
_DISK: Final = {
    "MOONCAKE_OFFLOAD_HEARTBEAT_INTERVAL_SECONDS": "1",
    "MOONCAKE_OFFLOAD_BUCKET_SIZE_LIMIT_BYTES": str(32 << 20),
    "MOONCAKE_OFFLOAD_FLUSH_PARTIAL_BUCKETS": "true",
    "MOONCAKE_OFFLOAD_BUCKET_MAX_TOTAL_SIZE": str(HOST_DISK_BYTES),
    "MOONCAKE_OFFLOAD_BUCKET_EVICTION_POLICY": "lru",
}


class _Program(ProcessGroup):
    """One of Mooncake's servers, which is healthy once it listens."""

    start_s, stop_s = 60.0, 1.0

    def __init__(
        self, name: str, port: int, flags: Sequence[str], variables: Mapping[str, str]
    ) -> None:
        command = [PACKAGES / "mooncake" / name, "--enable_offload=true", *flags]
        super().__init__(name, command, {**os.environ, **variables})
        self._port = port

    def _is_healthy(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((LOOPBACK, self._port)) == 0


class MooncakeStore:
    """Runs the servers until `stack` ends.

    Attributes:
        pids: the store of each host, and then the master.
    """

    def __init__(self, stack: contextlib.ExitStack, directory: Path) -> None:
        self._directory = directory
        port, metrics_port = free_ports(2)
        self._master_address = f"{LOOPBACK}:{port}"
        self._segments = [f"{LOOPBACK}:{one}" for one in free_ports(HOSTS)]
        flags = [
            *(f"--rpc_address={LOOPBACK}", f"--rpc_port={port}"),
            *(f"--metrics_host={LOOPBACK}", f"--metrics_port={metrics_port}"),
            "--offload_ordered_buckets=true",  # a prompt's blocks then share files
        ]
        master = stack.enter_context(_Program("mooncake_master", port, flags, {}))
        stores = start_all(stack, map(self._new_store, range(HOSTS)))
        self.pids = [program.pid for program in (*stores, master)]
        self._config_path = directory / "mooncake.json"
        config = {
            "mode": "standalone-store",  # a host's engines share its store, which outlasts them
            "metadata_server": _METADATA,
            "master_server_address": self._master_address,
            "protocol": "tcp",
            "global_segment_size": 0,
            "local_buffer_size": 64 << 20,
            "enable_offload": True,
        }
        self._config_path.write_text(json.dumps(config))

    def engine_variables(self, host: int) -> Mapping[str, str]:
        """Return the environment of an engine that saves to its own host, while that has room."""
        return _TRANSPORT | {
            "MOONCAKE_CONFIG_PATH": str(self._config_path),
            "MOONCAKE_PREFERRED_SEGMENT": self._segments[host],
        }

    def transfer_config(self) -> object:
        """Return the `--kv-transfer-config` of one more engine."""
        return {
            "kv_connector": "MooncakeStoreConnector",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {
                "save_decode_cache": True,  # the next turn contains the answer
                "lookup_async": True,
                "lookup_rpc_port": free_ports(1)[0],
            },
        }

    def _new_store(self, host: int) -> _Program:
        disk = self._directory / f"disk-{host}"
        disk.mkdir()
        (port,) = free_ports(1)
        flags = [
            *(f"--host={self._segments[host]}", f"--port={port}", "--threads=4"),
            *(f"--master_server_address={self._master_address}", f"--metadata_server={_METADATA}"),
            f"--global_segment_size={HOST_MEMORY_BYTES}",
        ]
        variables = _TRANSPORT | _DISK | {"MOONCAKE_OFFLOAD_FILE_STORAGE_PATH": str(disk)}
        return _Program("mooncake_client", port, flags, variables)
