"""The RESP port: its tests, a longer comparison with Redis, and both under redis-benchmark."""

import csv
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from xml.etree import ElementTree as ET

import redis

from tests.engines.report import Report
from tests.integration.resp import differential
from tests.integration.resp.support import client, redis_server, resp_cluster, tool

ROOT = Path(__file__).parents[3]
SEEDS = (1, 2, 3)
ROUNDS = 3
WORKLOADS = {
    "64B": ("-d", 64, "-c", 50, "-n", 5_000, "-r", 1_000),
    "64B_pipelined": ("-d", 64, "-c", 8, "-P", 32, "-n", 10_240, "-r", 1_000),
    "6MB": ("-d", 6_000_000, "-c", 8, "-n", 160, "-r", 20),
}


def run_tests():
    """Return whether the tests passed, how many ran, and the reasons of those skipped."""
    with tempfile.TemporaryDirectory() as directory:
        report = Path(directory) / "report.xml"
        command = [sys.executable, "-m", "pytest", "-q", f"--junitxml={report}"]
        command += ["tests/unit/node/member/resp", "tests/integration/resp"]
        done = subprocess.run(command, cwd=ROOT, stdout=sys.stderr, check=False)
        cases = list(ET.parse(report).iter("testcase"))  # noqa: S314  # pytest's own
    skipped = [
        f"{case.get('name')}: {skip.get('message')}"
        for case in cases
        for skip in case.iter("skipped")
    ]
    return done.returncode == 0, len(cases) - len(skipped), skipped


def benchmark(servers, flags):
    """Return the median requests per second of each server, which take turns."""
    rates = {}
    for _ in range(ROUNDS):
        for server, endpoint in servers.items():
            output = tool("redis-benchmark", endpoint, "-t", "set,get", "--csv", *flags)
            for row in csv.DictReader(output.splitlines()):
                by_server = rates.setdefault(row["test"].lower(), {})
                by_server.setdefault(server, []).append(float(row["rps"]))
    found = {}
    for test, by_server in rates.items():
        kvorum, other = (statistics.median(by_server[name]) for name in ("kvorum", "redis"))
        found[test] = {
            "kvorum_per_s": kvorum,
            "redis_per_s": other,
            "ratio": round(kvorum / other, 3),
        }
    return found


def run():
    passed, tests, skipped = run_tests()
    details = {"tests": tests}
    with redis_server() as reference, resp_cluster() as cluster:
        with client(reference) as one:
            version = f"Redis {one.info()['redis_version']}, redis-py {redis.__version__}"
        try:
            details["commands_compared"] = sum(
                differential.compare(reference, cluster.resp_endpoints, seed, 500) for seed in SEEDS
            )
        except AssertionError as error:
            details["difference"] = str(error)
        servers = {"kvorum": cluster.resp_endpoints[0], "redis": reference}
        details["compared"] = "one port of three zones with two copies; one Redis without a replica"
        details |= {name: benchmark(servers, flags) for name, flags in WORKLOADS.items()}
    identical = "difference" not in details
    return Report(
        engine="resp",
        version=version,
        passed=passed and identical,
        outputs_identical=identical,
        skipped=[*skipped, "time to first token: no model runs here; see the lmcache check"],
        details=details,
    )
