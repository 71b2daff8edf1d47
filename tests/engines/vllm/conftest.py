"""Fixtures of the tests that run in vLLM's environment."""

import importlib.util
import os

import pytest

from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from tests.engines.environments import engine_environment
from tests.integration.vllm.time_limits import (  # noqa: F401  # fixtures
    long_load_limit,
    long_time_limits,
)

if importlib.util.find_spec("vllm") is None:
    collect_ignore_glob = ["test_*.py"]  # `make test-engines` runs them
else:
    os.environ.update(engine_environment())
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
    os.environ["TORCHDYNAMO_DISABLE"] = "1"  # compiling the sampler takes longer than all tests
    os.environ["VLLM_USE_AOT_COMPILE"] = "0"


@pytest.fixture(scope="package")
def cluster():
    with LocalCluster(LocalSettings(zones=1, memory_bytes=1 << 30)) as running:
        yield running


@pytest.fixture(scope="package", autouse=True)
def configured_logging():
    """The first engine would otherwise do this within a test, whose `caplog` then stays empty."""
    config = importlib.import_module("vllm.config.logging").LoggingConfig()
    importlib.import_module("vllm.logger").configure_logging_if_needed(config)


@pytest.fixture(autouse=True)
def new_audit_budget(request):
    """Keep the hits of earlier tests on a shared engine from paying for an audit in this one."""
    if "engine" in request.fixturenames:
        auditor = request.getfixturevalue("engine").scheduler.auditor
        auditor.policy = type(auditor.policy)(auditor.policy.mode)
