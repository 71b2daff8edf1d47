"""Runs `lmcache server`, vLLM servers that are connected to it, and Redis as a baseline."""

import contextlib
import json
import socket
import subprocess

from kvorum.tools.engine.process import ProcessGroup
from kvorum.tools.local.ports import free_ports
from tests.engines.environments import engine_environment, python_of
from tests.engines.vllm.server import START_S, VllmServer, read_url
from tests.integration.support.settling import eventually

CHUNK_TOKENS = 256
"""LMCache's default."""


def kvorum_l2(**options):
    """Return the `--l2-adapter` of the guide."""
    return {
        "type": "plugin",
        "module_path": "kvorum.client.engines.lmcache",
        "class_name": "KvorumL2Adapter",
        "adapter_params": {"weights_revision": "1"} | options,
    }


def resp_l2(endpoint):
    """Return the configuration of LMCache's own adapter for a RESP server."""
    host, port = endpoint.rsplit(":", 1)
    return {"type": "resp", "host": host, "port": int(port)}


@contextlib.contextmanager
def redis_l2():
    """Run a Redis server without persistence, and yield the adapter configuration for it."""
    (port,) = free_ports(1)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            eventually(is_listening, "redis-server starts")
            yield resp_l2(f"127.0.0.1:{port}")
        finally:
            process.kill()


def lmcache_command(*arguments):
    return [python_of("lmcache").with_name("lmcache"), *arguments]


class LmcacheServer(ProcessGroup):
    """`lmcache server` with one L2 adapter. Entering waits until it serves."""

    start_s = START_S

    def __init__(self, l2_adapter, l1_gib=2, flags=()):
        self._port, http_port, metrics_port = free_ports(3)
        self._url = f"http://127.0.0.1:{http_port}"
        command = lmcache_command(
            *("server", "--host", "127.0.0.1", "--port", str(self._port)),
            *("--http-host", "127.0.0.1", "--http-port", str(http_port)),
            *("--prometheus-port", str(metrics_port)),
            *("--supported-transfer-mode", "auto"),  # the default needs a GPU
            *("--l1-size-gb", str(l1_gib), "--eviction-policy", "LRU"),
            *("--l2-adapter", json.dumps(l2_adapter)),
            *flags,
        )
        super().__init__("LMCache", command, engine_environment(), f"{self._url}/healthcheck")

    def transfer_config(self):
        """Return the `--kv-transfer-config` of a vLLM that uses this cache."""
        return {
            "kv_connector": "LMCacheMPConnector",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {
                "lmcache.mp.host": "tcp://127.0.0.1",
                "lmcache.mp.port": self._port,
            },
        }

    def vllm(self, flags=()):
        """Return a vLLM server that uses this cache; enter it to start it."""
        return VllmServer(self.transfer_config(), python=python_of("lmcache"), flags=flags)

    def status(self):
        """Return the storage manager's part of `/status`."""
        return json.loads(read_url(f"{self._url}/status"))["storage_manager"]

    def peer_count(self):
        """Return the number of servers whose memory this one can read."""
        return json.loads(read_url(f"{self._url}/status"))["p2p_peer_count"]

    def clear_l1(self):
        """Wait for pending stores and empty L1, so that the next hit comes from L2.

        vLLM sends a store after its response. `VllmServer.reset_prefix_cache` waits for that.
        """

        def is_empty():
            stores = self.status()["store_controller"]
            if stores["pending_keys_count"] or stores["in_flight_task_count"]:
                return False
            read_url(f"{self._url}/cache/clear", b"")  # keeps the objects that are in use
            return not self.status()["l1_manager"]["total_object_count"]

        eventually(is_empty, "LMCache's L1 is empty", deadline_s=120)
