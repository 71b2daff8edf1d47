"""What all tests share."""

from __future__ import annotations

import gc
import os
import signal
import sys

from hypothesis import HealthCheck, settings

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

# Tests start hundreds of processes. Without cached bytecode a node takes twice as long to start.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Idle BLAS and OpenMP threads spin, which takes CPU from the tests that run in parallel.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# Where these are set pytest shows all that two values differ in: for payloads a hundred megabytes.
for name in ("CI", "BUILD_NUMBER"):
    os.environ.pop(name, None)

# A shell that starts tests in the background has them ignore Ctrl-C, and so all that they start.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish() -> None:
    """Exempt the collected tests from garbage collection, whose pauses trigger timeouts."""
    gc.collect()
    gc.freeze()
