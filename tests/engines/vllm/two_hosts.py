"""Runs one vLLM engine on two simulated hosts, each with its own name and /dev/shm."""

import contextlib
import subprocess

import pytest

from kvorum.tools.local.ports import free_ports
from tests.engines.vllm.families import TinyServer

_SETUP = 'mount -t tmpfs -o size=2g tmpfs /dev/shm && hostname "$0" && exec "$@"'


def on_host(name):
    """Return the words before a command that runs it on a new host; skips without root."""
    prefix = ["unshare", "--mount", "--uts", "sh", "-c", _SETUP, name]
    if subprocess.run([*prefix, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs root, for mount namespaces")
    return prefix


def node_flags():
    """Return vLLM's flags for each of the two hosts of a new engine."""
    (port,) = free_ports(1)
    common = ["--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={port}"]
    return [common, [*common, "--node-rank=1", "--headless"]]


@contextlib.contextmanager
def spanning_server(model, kind, transfer_config, flags, hosts):
    """Yield the server of an engine whose hosts use the host nodes of these names."""
    with contextlib.ExitStack() as stack:
        servers = []
        for host, own_flags in zip(hosts, node_flags(), strict=True):
            server = TinyServer(
                model,
                kind,
                transfer_config,
                flags=[*flags, *own_flags],
                environment={"KVORUM_HOST": host, "VLLM_WORKER_MULTIPROC_METHOD": "fork"},
            )
            server.command = [*on_host(host), *server.command]
            stack.callback(server.launch().close, wait=False)
            servers.append(server)
        head, headless = servers
        try:
            yield stack.enter_context(head)
        except BaseException as error:
            error.add_note(f"The second host's log ends with:\n{headless.log[-8_000:]}")
            raise
