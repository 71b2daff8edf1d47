"""What all tests share."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from xdist.scheduler import LoadFileScheduling

from kvorum.node.member.timers import SCALE_VARIABLE
from tests import failure_report, machine_lock
from tests.fork_server import CLI_COMMAND, ForkServers
from tests.leaks import LeakCheck
from tests.shared_fixtures import SharedFixtures

# Path prefixes of tests that run one after the other in one process, even in a parallel run.
SERIAL_GROUPS = {
    "share clusters": ("tests/integration/classes/",),
    "share a cluster with host nodes": (
        "tests/integration/localities/",
        "tests/integration/resp/test_transactions.py",
        "tests/integration/vllm/",
    ),
    "share a billing cluster": ("tests/integration/billing/",),
    "share the import of transformers": (
        "tests/integration/prompts/",
        "tests/unit/tools/demo/test_model.py",
        "tests/unit/client/engines/test_",
    ),
}

NODE_COMMANDS = [[*CLI_COMMAND, name] for name in ("node", "host", "edge", "up")]
SLOW_MODULE = re.compile(r"^pytestmark = (\[\s*)?pytest\.mark\.slow\b", re.MULTILINE)

# Property tests are seeded and have no time limits, so the machine's load cannot fail them.
settings.register_profile(
    "kvorum",
    derandomize=True,
    max_examples=60,
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("kvorum")
# Hypothesis also draws literals from the source of all loaded modules, and has no setting for it.
# Parsing them takes seconds per process, and a test's examples would depend on which tests ran.
providers.is_local_module_file = lambda _: False

# Tests start hundreds of processes. Without cached bytecode a node takes twice as long to start.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Idle BLAS and OpenMP threads spin, which takes CPU from the tests that run in parallel.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# Importing the client sets these. Set later, they would differ from the fork servers' environment.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

# Where these are set pytest shows all that two values differ in: for payloads a hundred megabytes.
for name in ("CI", "BUILD_NUMBER"):
    os.environ.pop(name, None)

# A shell that starts tests in the background has them ignore Ctrl-C, and so all that they start.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


class GroupScheduler(LoadFileScheduling):
    """Sends each serial group, and each other file, to one test process."""

    def _split_scope(self, nodeid: str) -> str:
        groups = (name for name, paths in SERIAL_GROUPS.items() if nodeid.startswith(paths))
        return next(groups, super()._split_scope(nodeid))


@pytest.fixture
def short_timers(monkeypatch):
    """The nodes that this test starts wait 3.5 s instead of 35 after a slot has moved."""
    monkeypatch.setenv(SCALE_VARIABLE, "0.1")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(LeakCheck())
    config.pluginmanager.register(SharedFixtures())
    config.pluginmanager.register(ForkServers(), "fork_servers")
    config.pluginmanager.register(failure_report)
    if config.getoption("dist") != "no":  # the workers collect, so only the markers are known here
        lock_machine(config, is_slow=config.getoption("markexpr") != "not slow")


def pytest_collection_finish(session: pytest.Session) -> None:
    is_slow = any(item.get_closest_marker("slow") for item in session.items)
    lock_machine(session.config, is_slow=is_slow)


def lock_machine(config: pytest.Config, *, is_slow: bool) -> None:
    if is_slow and not config.getoption("collectonly"):
        machine_lock.acquire()
    else:
        machine_lock.exempt_children()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item):
    """The quick tests have one cluster, because each takes seconds to start and CPU while idle."""
    start = subprocess.Popen.__init__

    def start_unless_node(process, args, *others, **options):
        is_shared = "shared_nodes" in item.fixturenames and "shared_nodes" not in item.funcargs
        if isinstance(args, list) and args[:4] in NODE_COMMANDS and not is_shared:
            pytest.fail(
                "a quick test cannot start a node: mark it `slow`, or use `shared_cluster` in "
                "tests/integration/localities or tests/integration/vllm"
            )
        start(process, args, *others, **options)

    with pytest.MonkeyPatch.context() as patch:
        if not item.get_closest_marker("slow"):
            patch.setattr(subprocess.Popen, "__init__", start_unless_node)
        return (yield)


def pytest_xdist_make_scheduler(config: pytest.Config, log) -> GroupScheduler:
    return GroupScheduler(config, log)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the modules that have only slow tests into each process of `make test`."""
    if config.getoption("markexpr") != "not slow":
        return None
    if collection_path.match("test_*.py"):
        return bool(SLOW_MODULE.search(collection_path.read_text(encoding="utf-8"))) or None
    return collection_path == Path(__file__).with_name("engines") or None
