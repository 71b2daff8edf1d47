"""Children forked beside a client run to their end, and the parent keeps working."""

import importlib.util
import os
import subprocess
import sys

import pytest

from kvorum.cli import LocalCluster, LocalSettings

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def endpoint():
    with LocalCluster(LocalSettings(zones=1, memory_bytes=16 << 20)) as cluster:
        yield cluster.endpoints[0]


@pytest.mark.parametrize(
    "prelude",
    ["", "import grpc", "import grpc; own = grpc.insecure_channel(sys.argv[2])"],
    ids=["kvorum-first", "grpc-imported", "grpc-running"],
)
@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param("open_client", marks=pytest.mark.smoke),
        "before_client",
        "busy_client",
        "closed_client",
        "async_client",
        "async_exit",
        "preexec",
        "data_loader",
    ],
)
def test_forked_children_finish_and_the_parent_keeps_working(endpoint, scenario, prelude):
    if scenario == "data_loader" and not importlib.util.find_spec("torch"):
        pytest.skip("needs torch")
    if scenario == "async_exit" and sys.version_info >= (3, 12):
        pytest.skip("asyncio resets its state in a forked child since Python 3.12")
    if scenario == "preexec" and prelude:
        pytest.skip("unsupported with gRPC's fork handlers; see docs/guides/environments.md")
    code = f"import sys\n{prelude}\nimport tests.integration.client.fork_parent"
    env = {name: value for name, value in os.environ.items() if name != "GRPC_ENABLE_FORK_SUPPORT"}
    subprocess.run(
        [sys.executable, "-c", code, scenario, endpoint, "4"], env=env, check=True, timeout=100
    )
