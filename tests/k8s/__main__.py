"""Install, scale, upgrade and disrupt the Helm chart on a real control plane, under traffic."""

from __future__ import annotations

import argparse
import json
import shlex
import shutil
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

import pytest

from tests import failure_report, machine_lock
from tests.integration.support.release import NEWEST, extract_release
from tests.k8s import image_build, sandbox
from tests.k8s.cluster import NAMESPACE, Cluster
from tests.k8s.gpu_hosts import GpuHosts
from tests.k8s.host_nodes import HostNodes
from tests.k8s.rollback import Rollback
from tests.k8s.scenario import Scenario
from tests.k8s.three_zones import ThreeZones

SCENARIOS: dict[str, type[Scenario]] = {
    "three-zones": ThreeZones,
    "gpu-hosts": GpuHosts,
    "host-nodes": HostNodes,
    "rollback": Rollback,
}


def main() -> int:
    """Return 0 if every step passed, 1 if one failed, and 2 if the run could not start."""
    options = _parse()
    if sandbox.is_inside():
        with failure_report.on_failure():
            return _run(options)
    machine_lock.acquire()
    folder = options.folder or Path(tempfile.mkdtemp(prefix="kvorum-k8s-"))
    folder.mkdir(parents=True, exist_ok=True)
    code = 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if options.image:
            sandbox.check_host(image_build.PROGRAMS)
            image_build.build()
        if SCENARIOS[options.scenario].USES_RELEASE:
            extract_release(folder, NEWEST)
            image_build.build(folder / "release", image_build.RELEASED)
        code = sandbox.enter(["-m", "tests.k8s", *sys.argv[1:], f"--folder={folder.resolve()}"])
    except (sandbox.UnsupportedHostError, pytest.skip.Exception) as error:
        _say(f"cannot run the Kubernetes tests: {error}")
        return 2
    except sandbox.CommandError as error:
        _say(f"the image's build FAILED: {error}")
        return 1
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    finally:
        if code:
            _say(f"the logs are in {folder}")
        elif options.folder is None:
            shutil.rmtree(folder, ignore_errors=True)
    return code


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.k8s", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    parser.add_argument(
        "--scenario", choices=SCENARIOS, default="three-zones", help="the installation to test"
    )
    parser.add_argument(
        "--image",
        action=argparse.BooleanOptionalAction,
        help="run the pods from the built image, not from the checkout; host-nodes and rollback do",
    )
    known = "; ".join(f"{name}: {', '.join(one.STEPS)}" for name, one in SCENARIOS.items())
    parser.add_argument(
        "--steps", metavar="STEP,...", help=f"install, and then only these, of {known}"
    )
    parser.add_argument(
        "--shards", type=int, choices=(2, 3), default=3, help="the size after a scale-out"
    )
    parser.add_argument(
        "--hold",
        action="store_true",
        help="keep the cluster until Ctrl-C; it is empty unless --steps is given",
    )
    parser.add_argument("--folder", type=Path, help="keep the logs here, even after a success")
    options = parser.parse_args()
    scenario = SCENARIOS[options.scenario]
    if options.image is None:
        options.image = scenario.USES_IMAGE
    if scenario.USES_RELEASE and not options.image:
        parser.error(f"the scenario {options.scenario} needs the image")
    if options.steps is None:
        options.steps = () if options.hold else scenario.STEPS
        return options
    chosen = {"install", *options.steps.split(",")}
    if unknown := sorted(chosen - set(scenario.STEPS)):
        parser.error(f"unknown step {unknown[0]!r}: expected one of {', '.join(scenario.STEPS)}")
    for step, earlier in scenario.NEEDS.items():
        if step in chosen and earlier not in chosen:
            parser.error(f"the step {step} needs {earlier}")
    options.steps = [step for step in scenario.STEPS if step in chosen]
    return options


def _run(options: argparse.Namespace) -> int:
    _say("starting the control plane")
    kind = SCENARIOS[options.scenario]
    cluster = Cluster(options.folder, kind.HOSTS, image_build.UNPACKED if options.image else None)
    scenario = kind(cluster, options.shards)
    steps, is_passing = [], True
    for name in options.steps:
        begun_s = time.monotonic()
        if is_passing:  # a step needs the state that the previous one leaves
            is_passing = _run_step(cluster, scenario, name, is_last=name == options.steps[-1])
        seconds = round(time.monotonic() - begun_s, 1)
        steps.append({"name": name, "passed": is_passing, "seconds": seconds})
    figures = scenario.figures()
    if options.json:
        sys.stdout.write(json.dumps({"steps": steps, **figures}) + "\n")
    elif steps:
        sys.stdout.writelines(f"{name}: {value}\n" for name, value in figures.items())
    sys.stdout.flush()
    if options.hold:
        _hold(cluster, sorted({host.zone for host in kind.HOSTS}))
    return 0 if is_passing else 1


def _run_step(cluster: Cluster, scenario: Scenario, name: str, *, is_last: bool) -> bool:
    _say(f"{time.strftime('%T')} {name}")
    begun_s = time.monotonic()
    try:
        scenario.run(name, is_last=is_last)
    except Exception as error:  # noqa: BLE001  # whatever went wrong, show the cluster's state
        is_expected = isinstance(error, AssertionError | sandbox.CommandError)
        reason = str(error) if is_expected else traceback.format_exc()
        _say(f"{cluster.describe()}\n\n{name} FAILED: {reason}")
        return False
    requests = "{failed_requests} of {requests} requests failed".format_map(scenario.figures())
    _say(f"{time.strftime('%T')}   passed in {time.monotonic() - begun_s:.0f} s; so far {requests}")
    return True


def _hold(cluster: Cluster, zones: list[str]) -> None:
    """Write commands that enter the sandbox's network, and wait for Ctrl-C."""
    commands = cluster.folder / "bin"
    commands.mkdir(exist_ok=True)
    variables = [f"{name}={value}" for name, value in cluster.environment.items()]
    enter = [shutil.which("nsenter"), f"--net=/proc/{sandbox.host_pid()}/ns/net", "env", *variables]
    for name in ("kubectl", "helm"):
        line = shlex.join([*enter, shutil.which(name)])
        (commands / name).write_text(f'#!/bin/sh\nexec {line} "$@"\n')
        (commands / name).chmod(0o755)
    _say(
        f"The cluster has the zones {', '.join(zones)} and the namespace {NAMESPACE}. "
        "Any image name works.\nTo use kubectl and helm, run this in another root shell:\n\n"
        f"    export PATH={shlex.quote(str(commands))}:$PATH\n\nCtrl-C removes the cluster."
    )
    shown = 0
    while True:
        for failure in cluster.failures()[shown:]:
            _say(failure)
            shown += 1
        time.sleep(1)


def _say(text: str) -> None:
    sys.stderr.write(f"{text}\n")


if __name__ == "__main__":
    sys.exit(main())
