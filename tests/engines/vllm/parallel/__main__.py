"""Tests the bytes of every rank, in layouts that vLLM cannot run on a CPU.

vLLM's planner, scheduler and slot mapping are real, and so are the connectors and the cluster. Each
rank is a process on a simulated host, and writes marks in place of a model's KV.

The last line is a JSON object with the cases that `passed`, the error of each that `failed`, and
the reason if all were `skipped`.
"""

import argparse
import fnmatch
import gc
import importlib
import json
import os
import sys
import tempfile
import traceback
from pathlib import Path

import vllm
from vllm.utils.hashing import sha256
from vllm.v1.core import kv_cache_utils

from kvorum.cli import LocalCluster, LocalSettings
from tests import failure_report, machine_lock
from tests.engines.vllm import engine_parts
from tests.engines.vllm.parallel import deployments, processes
from tests.engines.vllm.parallel.cases import CASES, Rig


def parse_arguments():
    """Return the names of the chosen cases, and whether to run them with fewer ranks."""
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"cases: {', '.join(CASES)}")
    parser.add_argument("patterns", nargs="*", default=["*"], metavar="CASE", help="may contain *")
    parser.add_argument("--small", action="store_true", help="two ranks in place of each eight")
    arguments, names = parser.parse_args(), []
    for pattern in arguments.patterns:
        names += fnmatch.filter(CASES, pattern) or parser.error(f"unknown case {pattern!r}")
    return list(dict.fromkeys(names)), arguments.small


def prepare_forks():
    """Set up what all engines inherit. This process uses no gRPC, which a fork would break."""
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "1"
    importlib.import_module("kvorum.client.engines.vllm.tier.connector")
    engine_parts.extend_time_limits()
    kv_cache_utils.init_none_hash(sha256)
    deployments.register_models()
    gc.freeze()  # a collection in a child would copy the whole heap


def run_cases(names, *, is_small):
    passed, failed = [], {}
    settings = LocalSettings(zones=1, hosts=2, memory_bytes=512 << 20, start_s=300)
    with tempfile.TemporaryDirectory() as directory, LocalCluster(settings) as cluster:
        for name in names:
            check, deployment = CASES[name]
            rig = Rig(cluster, Path(directory), name)
            try:
                check(rig, deployment.small() if is_small else deployment)
                passed.append(name)
            except Exception as error:  # noqa: BLE001  # reported, and the other cases still run
                traceback.print_exc()
                failed[name] = repr(error)
            sys.stderr.write(f"{name}: {'FAILED' if name in failed else 'passed'}\n")
    return {"passed": passed, "failed": failed}


def main():
    names, is_small = parse_arguments()
    result = {"version": vllm.__version__, "passed": [], "failed": {}, "skipped": None}
    if processes.can_simulate_hosts():
        prepare_forks()
        result |= run_cases(names, is_small=is_small)
    else:
        result["skipped"] = "needs root, for mount namespaces"
    sys.stdout.write(f"\n{json.dumps(result)}\n")
    sys.exit(bool(result["failed"]))


if __name__ == "__main__":
    machine_lock.acquire()
    with failure_report.on_failure():
        main()
