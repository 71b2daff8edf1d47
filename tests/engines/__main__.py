"""Checks one engine against a real cluster: `python -m tests.engines --engine vllm --json`."""

import argparse
import importlib
import json
import sys
from dataclasses import asdict

from tests import failure_report, machine_lock

ENGINES = ("vllm", "lmcache", "sglang", "transformers", "resp")


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.engines", description=__doc__)
    parser.add_argument("--engine", choices=ENGINES, required=True)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    machine_lock.acquire()
    report = asdict(importlib.import_module(f"tests.engines.{options.engine}.check").run())
    if options.json:
        sys.stdout.write(json.dumps(report) + "\n")
    else:
        details = report.pop("details")
        sys.stdout.writelines(f"{name}: {value}\n" for name, value in (report | details).items())
    return 0 if report["passed"] else 1


if __name__ == "__main__":
    with failure_report.on_failure():
        sys.exit(main())
