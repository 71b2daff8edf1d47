"""The HiCache backend through SGLang's real factory and host pools, with a real model's KV."""

import json
import subprocess
from pathlib import Path

from kvorum.cli.local.cluster import LocalCluster, LocalSettings
from tests.engines.environments import ROOT, engine_environment, python_of, run_pytest
from tests.engines.report import Report


def run():
    tests_pass = run_pytest("sglang", Path(__file__).parent)
    with LocalCluster(LocalSettings(memory_bytes=256 << 20)) as cluster:
        command = [python_of("sglang"), "-m", "tests.engines.sglang.restore"]
        output = subprocess.check_output(
            [*command, ",".join(cluster.endpoints)], cwd=ROOT, env=engine_environment(), timeout=900
        )
    outcome = json.loads(output.splitlines()[-1])
    identical, all_restored = outcome.pop("identical"), outcome.pop("all_restored")
    return Report(
        engine="sglang",
        version=outcome.pop("version"),
        passed=tests_pass and identical and all_restored,
        outputs_identical=identical,
        skipped=["TTFT and overhead: SGLang's engine needs a GPU, so transformers computes the KV"],
        details={"backend_tests_pass": tests_pass, **outcome},
    )
