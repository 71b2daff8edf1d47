"""`python -m kvorum.offload.conformance NAME [--json]`: exit status 0 if every case passes."""

from __future__ import annotations

import argparse
import json
import sys
from dataclasses import asdict

from kvorum.offload import registry
from kvorum.offload.conformance.case import CaseOutcome
from kvorum.offload.conformance.suite import run


def main() -> int:
    """Run the suite against one engine and print each result."""
    parser = argparse.ArgumentParser(prog="python -m kvorum.offload.conformance")
    parser.add_argument("name", choices=registry.names(), help="name of an installed engine")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    arguments = parser.parse_args()
    outcomes = run(registry.factory(arguments.name))
    passed = all(outcome.ending is CaseOutcome.PASSED for outcome in outcomes)
    if arguments.json:
        value = {"engine": arguments.name, "passed": passed, "cases": list(map(asdict, outcomes))}
        sys.stdout.write(json.dumps(value) + "\n")
    else:
        for outcome in outcomes:
            line = f"{outcome.ending}  {outcome.case}  {outcome.detail}"
            sys.stdout.write(line.rstrip() + "\n")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
