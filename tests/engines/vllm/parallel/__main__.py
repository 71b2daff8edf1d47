"""Tests the bytes of every rank, in layouts that vLLM cannot run on a CPU.

vLLM's planner, scheduler and slot mapping are real, and so are the connectors and the cluster. Each
rank is a process on a simulated host, and writes marks in place of a model's KV.

The last line is a JSON object with the cases that `passed`, the error of each that `failed`, and
the reason if all were `skipped`.
"""

import argparse
import fnmatch
import json
import sys
import tempfile
import traceback
from pathlib import Path

import vllm

from kvorum.cli import LocalCluster, LocalSettings
from tests import failure_report, machine_lock
from tests.engines.vllm.parallel import processes, release
from tests.engines.vllm.parallel.cases import CASES, Rig


def parse_arguments():
    """Return the names of the chosen cases, and all arguments."""
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"cases: {', '.join(CASES)}")
    parser.add_argument("patterns", nargs="*", default=["*"], metavar="CASE", help="may contain *")
    parser.add_argument("--small", action="store_true", help="two ranks in place of each eight")
    parser.add_argument(
        "--checkout",
        type=Path,
        help=f"of Kvorum {release.RELEASE}; by default it is taken from Git",
    )
    arguments, names = parser.parse_args(), []
    for pattern in arguments.patterns:
        names += fnmatch.filter(CASES, pattern) or parser.error(f"unknown case {pattern!r}")
    return list(dict.fromkeys(names)), arguments


def run_cases(names, checkout, *, is_small):
    passed, failed = [], {}
    settings = LocalSettings(zones=1, hosts=2, memory_bytes=512 << 20, start_s=300)
    with tempfile.TemporaryDirectory() as directory, LocalCluster(settings) as cluster:
        upgrades = [name for name in names if name.startswith("upgrade")]
        released = release.store(upgrades, cluster.endpoints[0], Path(directory), checkout)
        for name in names:
            check, deployment = CASES[name]
            rig = Rig(cluster, Path(directory), name, released.get(name))
            try:
                check(rig, deployment.small() if is_small else deployment)
                passed.append(name)
            except Exception as error:  # noqa: BLE001  # reported, and the other cases still run
                traceback.print_exc()
                failed[name] = repr(error)
            sys.stderr.write(f"{name}: {'FAILED' if name in failed else 'passed'}\n")
    return {"passed": passed, "failed": failed}


def main():
    names, arguments = parse_arguments()
    result = {"version": vllm.__version__, "passed": [], "failed": {}, "skipped": None}
    if processes.can_simulate_hosts():
        release.prepare_forks("connector")
        result |= run_cases(names, arguments.checkout, is_small=arguments.small)
    else:
        result["skipped"] = "needs root, for mount namespaces"
    sys.stdout.write(f"\n{json.dumps(result)}\n")
    sys.exit(bool(result["failed"]))


if __name__ == "__main__":
    machine_lock.acquire()
    with failure_report.on_failure():
        main()
