"""Runs vLLM's OpenAI server on the CPU and sends it requests."""

import json
import urllib.request

from kvorum.tools.engine.process import REQUEST_S, read_url
from kvorum.tools.engine.server import Completion, Server, kvorum_config
from tests.engines.environments import MODEL, engine_environment, python_of
from tests.integration.support.settling import eventually

__all__ = ["START_S", "Completion", "VllmServer", "kvorum_config", "plugin_config", "read_url"]

START_S = 600


def plugin_config(**options):
    """Return the guide's `--kv-transfer-config`, which has no module path."""
    config = kvorum_config(**options)
    del config["kv_connector_module_path"]
    return config


class VllmServer(Server):
    """A model in float32. Entering waits until it serves; `launch` starts it earlier."""

    start_s = START_S

    def __init__(
        self, transfer_config=None, *, model=MODEL, python=None, flags=(), environment=None
    ):
        arguments = [
            *(str(model), "--dtype", "float32", "--enforce-eager", "--max-model-len", "8192"),
            *(("--kv-transfer-config", json.dumps(transfer_config)) if transfer_config else ()),
            *map(str, flags),
        ]
        variables = engine_environment() | {
            "VLLM_CPU_KVCACHE_SPACE": "1",
            "VLLM_SERVER_DEV_MODE": "1",  # for /reset_prefix_cache
            **(environment or {}),
        }
        super().__init__([python or python_of("vllm")], arguments, variables)

    def post(self, path, body, parse=json.loads):
        request = urllib.request.Request(  # noqa: S310  # a loopback URL
            self.url + path, json.dumps(body).encode(), self.headers
        )
        return parse(read_url(request))

    def reset_prefix_cache(self):
        """Empty vLLM's own prefix cache. That succeeds only once pending saves have finished."""
        eventually(
            lambda: json.loads(read_url(f"{self.url}/reset_prefix_cache", b""))["success"],
            "vLLM releases its blocks",
            deadline_s=REQUEST_S,
            poll_s=0.05,
        )
