"""Runs `drive` on each release of vLLM on PyPI, from the oldest supported to the newest.

`python -m tests.engines.vllm.wheels` runs in vLLM's environment, and prints a JSON list as its last
line. PyPI's builds need a GPU, so only their Python files are used, with this environment's torch.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

from kvorum.cli.local.cluster import LocalCluster, LocalSettings
from kvorum.client.engines.vllm import releases
from tests.engines.environments import ROOT
from tests.engines.vllm.models import save_model

UNPACKED = ROOT / ".venv" / "engines" / "vllm-releases"


def pip(*arguments):
    command = [ROOT / ".venv" / "bin" / "python", "-m", "pip", *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def versions():
    """Return the last patch of each release."""
    listed = pip("index", "versions", "vllm").partition("Available versions:")[2]
    found = sorted(tuple(map(int, parts)) for parts in re.findall(r" (\d+)\.(\d+)\.(\d+)", listed))
    last = {version[:2]: version for version in found if version >= releases.OLDEST}
    return [".".join(map(str, version)) for version in last.values()]


def unpack(version):
    """Return a directory with the release's Python files."""
    if not (UNPACKED / version).exists():
        UNPACKED.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=UNPACKED) as name:
            pip("download", "--no-deps", "--only-binary=:all:", "--dest", name, f"vllm=={version}")
            with zipfile.ZipFile(next(Path(name).glob("*.whl"))) as wheel:
                members = (member for member in wheel.namelist() if member.endswith(".py"))
                wheel.extractall(Path(name, version), members)
            Path(name, version).rename(UNPACKED / version)
    return UNPACKED / version


def drive(version, model, endpoint):
    done = subprocess.run(
        [sys.executable, "-m", "tests.engines.vllm.drive", model, endpoint],
        env=os.environ | {"PYTHONPATH": str(unpack(version))},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
        timeout=600,
    )
    checks = {} if done.returncode else json.loads(done.stdout.splitlines()[-1])
    is_passed = checks.pop("version", None) == version and all(checks.values())
    return {"version": version, **checks, "passed": is_passed}


def main():
    with tempfile.TemporaryDirectory() as name, LocalCluster(LocalSettings(zones=1)) as cluster:
        model = save_model(name)
        results = [drive(version, model, cluster.endpoints[0]) for version in versions()]
    sys.stdout.write(f"\n{json.dumps(results)}\n")


if __name__ == "__main__":
    main()
