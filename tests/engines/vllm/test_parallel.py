"""Engines with many ranks and hosts: the cases of `parallel`, and the layouts that are refused."""

import json
import subprocess
import sys

import pytest
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from kvorum.client.engines.vllm import KvorumConnector
from kvorum.core.errors import InvalidArgumentError
from tests.engines.environments import ROOT
from tests.engines.vllm.parallel.cases import CASES
from tests.engines.vllm.parallel.deployments import Deployment

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

SMOKE_CASES = ["dcp_latent", "stages_state_last"]
UPGRADE_CASES = [name for name in CASES if name.startswith("upgrade")]


def assert_cases_pass(names):
    """Run them in a new interpreter: this one may have used gRPC, and so cannot fork."""
    command = [sys.executable, "-m", "tests.engines.vllm.parallel", "--small", *names]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    sys.stdout.write(done.stdout)  # vLLM's log
    result = json.loads(done.stdout.splitlines()[-1])
    if result["skipped"]:
        pytest.skip(result["skipped"])
    assert result["failed"] == {}
    assert result["passed"] == names


@pytest.mark.smoke
def test_both_formats_restore_every_rank_across_hosts():
    assert_cases_pass(SMOKE_CASES)


def test_whole_rows_of_an_earlier_release_restore_every_rank():
    assert_cases_pass(UPGRADE_CASES)


def test_every_rank_has_the_right_bytes_in_all_other_cases():
    assert_cases_pass([name for name in CASES if name not in SMOKE_CASES + UPGRADE_CASES])


def plan(deployment, cluster, directory):
    config = deployment.config(directory, {"endpoints": cluster.endpoints[0]})
    caches, _ = deployment.plan_caches(config)
    return config, caches


def test_hisparse_is_refused(cluster, tmp_path):
    config, caches = plan(Deployment("ordinary"), cluster, tmp_path)
    caches.hisparse_host_num_blocks = 64
    with pytest.raises(InvalidArgumentError, match="HiSparse"):
        KvorumConnector(config, KVConnectorRole.SCHEDULER, caches)


def test_rays_compiled_graph_is_refused_only_with_pipeline_stages(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr("vllm.envs.VLLM_USE_RAY_V2_EXECUTOR_BACKEND", False, raising=False)
    config, caches = plan(Deployment("ordinary", tp=2, backend="ray"), cluster, tmp_path)
    KvorumConnector(config, KVConnectorRole.SCHEDULER, caches).shutdown()
    config, caches = plan(Deployment("ordinary", pp=2, backend="ray"), cluster, tmp_path)
    with pytest.raises(InvalidArgumentError, match="compiled graph"):
        KvorumConnector(config, KVConnectorRole.SCHEDULER, caches)
