"""Runs command lines, loads settings files and renders Helm values, of a release or of today.

`pin_inputs.py` records what a release accepts, and `test_inputs.py` repeats it with today's code.
"""

import contextlib
import json
import os
import shutil
from unittest import mock

from kvorum.autoscaler.settings import load_settings
from kvorum.cli.commands.host import host_config
from kvorum.client import Client, NamespacePolicy
from kvorum.node.config import load_config
from kvorum.node.control.memory_budget import limits_of
from tests.compat import stored_state as state
from tests.helm.support import HelmError, environment, render
from tests.integration.support.release import REPOSITORY

HOST = "host-0"
MODELS = "examples/models"


def load(program, text):
    """Return the settings of a file for `kvorum PROGRAM`."""
    if program == "autoscale":
        return load_settings(text)
    flags = {"name": "n", "tls_ca": "ca.pem", "tls_cert": "node.pem", "tls_key": "node.key"}
    return {"node": load_config, "host": host_config}[program](flags, {}, text)


def rendered_nodes(chart, preset, values):
    """Return the sizes of each kind of node, whose variables must pass its checks at startup."""
    nodes = {}
    for workload in render(
        values, *([f"--values={preset}"] if preset else []), chart=chart
    ).values():
        if workload["kind"] not in {"StatefulSet", "DaemonSet"}:
            continue
        pod = workload["spec"]["template"]["spec"]
        volumes = [volume["name"] for volume in pod["volumes"]]
        if len(set(volumes)) < len(volumes):
            raise HelmError(f"the API server would refuse the duplicate in {volumes}")
        component = pod["containers"][0]["name"]
        config = (host_config if component == "host" else load_config)(
            {}, environment(workload), ""
        )
        nodes[component] = {
            "memory": config.memory,
            "clients": limits_of(config).clients,
            "claims": workload["spec"].get("volumeClaimTemplates", []),
        }
    return nodes


@contextlib.contextmanager
def site(directory, release):
    """Run a cluster, and set the directory and the variables that the guides' commands assume."""
    cluster = state.Cluster(directory, release, "commands")
    cluster.write_cluster_file()
    shutil.copytree(REPOSITORY / MODELS, directory / MODELS)
    (directory / "hello.txt").write_text("hello\n")
    (directory / "requests.jsonl").write_text(json.dumps({"prompt": "Returns are free. " * 50}))
    for name in ("prompt", "system-prompt", "terms"):
        (directory / f"{name}.json").write_text(json.dumps(state.prompt(state.KEPT)[0]))
    variables = {"KVORUM_ENDPOINTS": ",".join(cluster.endpoints), "KVORUM_CLUSTER": "cluster.toml"}
    with contextlib.ExitStack() as stack:
        stack.enter_context(cluster.running())
        stack.enter_context(cluster.running_host(HOST))
        options = {"fingerprint": state.FINGERPRINT, "policy": NamespacePolicy(locality="host")}
        with Client(cluster.endpoints, namespace="chat", **options) as client:
            client.connect(state.TIMEOUT_S)
            assert client.store(*state.prompt(state.KEPT)).stored == 2
        stack.enter_context(mock.patch.dict(os.environ, variables))
        stack.enter_context(contextlib.chdir(directory))
        yield
