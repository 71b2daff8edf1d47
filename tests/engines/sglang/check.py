"""The HiCache backend in real SGLang engines, and in its host pools with a real model's KV."""

import json
import subprocess
from pathlib import Path

from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from tests.engines.environments import ROOT, engine_environment, python_of, run_pytest
from tests.engines.report import Report


def run_on(cluster, module):
    """Run a module of this directory against a cluster, and return the JSON on its last line."""
    command = [python_of("sglang"), "-m", f"tests.engines.sglang.{module}"]
    output = subprocess.check_output(
        [*command, ",".join(cluster.endpoints)], cwd=ROOT, env=engine_environment(), timeout=900
    )
    return json.loads(output.splitlines()[-1])


def run():
    tests_pass = run_pytest("sglang", Path(__file__).parent)
    with LocalCluster(LocalSettings(memory_bytes=256 << 20)) as cluster:
        checks, outcome = run_on(cluster, "engines"), run_on(cluster, "restore")
        checks |= run_on(cluster, "provenance")
    identical, all_restored = outcome.pop("identical"), outcome.pop("all_restored")
    return Report(
        engine="sglang",
        version=outcome.pop("version"),
        passed=tests_pass and identical and all_restored and all(checks.values()),
        outputs_identical=identical and checks["hit_equals_prefill"],
        skipped=[
            "TTFT and overhead: the engines run a small random model without SGLang's kernels"
        ],
        details={"backend_tests_pass": tests_pass, **checks, **outcome},
    )
