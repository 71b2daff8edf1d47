"""Runs `python ARGS` with a build of the C module that has ASan and UBSan."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from native.build import HERE, MODULE, compile_module
from tests import machine_lock

FLAGS = ["-O1", "-g", "-Werror", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"]


def run(args: list[str]) -> int:
    with tempfile.TemporaryDirectory() as root:
        package = Path(root) / "kvorum" / "native"
        package.mkdir(parents=True)
        shutil.copy(HERE / "kvorum" / "native" / "__init__.py", package)
        compile_module(Path(root) / MODULE, FLAGS)
        compiler = os.environ.get("CC") or "cc"
        runtime = subprocess.check_output([compiler, "-print-file-name=libasan.so"], text=True)
        changes = {
            "PYTHONPATH": os.pathsep.join([root, *filter(None, [os.environ.get("PYTHONPATH")])]),
            "PYTHONMALLOC": "malloc",  # ASan cannot see into Python's own pools
            "LD_PRELOAD": runtime.strip(),
            "ASAN_OPTIONS": "detect_leaks=0",  # Python does not free everything at exit
            "KVORUM_NATIVE": "required",
        }
        env = os.environ | changes
        check = f"from kvorum import native; assert native.extension.__file__.startswith({root!r})"
        subprocess.run([sys.executable, "-c", check], env=env, check=True)
        return subprocess.run([sys.executable, *args], env=env, check=False).returncode


if __name__ == "__main__":
    machine_lock.acquire()
    sys.exit(run(sys.argv[1:]))
