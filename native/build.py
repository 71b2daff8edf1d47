"""Compiles `kvorum.native._native`: as hatchling's build hook, or in place when run as a script.

It needs a C compiler and the headers of Python and OpenSSL, and uses `CC`, `CFLAGS` and `LDFLAGS`.
If compiling fails, the hook builds a pure Python wheel, unless `KVORUM_NATIVE` is `required`.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
MODULE = f"kvorum/native/_native{sysconfig.get_config_var('EXT_SUFFIX')}"
_FLAGS = "-O3 -g1 -std=gnu11 -shared -fPIC -fvisibility=hidden -Wall -Wextra -Wno-unused-parameter"


def compile_module(target: Path, flags: Sequence[str] = ()) -> None:
    """Compile to `target`, replacing it atomically because a running process may have it mapped.

    Raises:
        OSError: there is no compiler, or it failed.
    """
    with tempfile.TemporaryDirectory(dir=target.parent) as directory:
        output = Path(directory) / target.name
        command = [
            *shlex.split(os.environ.get("CC") or "cc"),
            *_FLAGS.split(),
            *(["-undefined", "dynamic_lookup"] if sys.platform == "darwin" else []),
            *shlex.split(os.environ.get("CFLAGS", "")),
            *flags,
            f"-I{sysconfig.get_path('include')}",
            *map(str, sorted(HERE.glob("src/*.c"))),
            *shlex.split(os.environ.get("LDFLAGS", "")),
            *_bundled_openssl(),
            *("-lssl", "-lcrypto", "-lm", "-o", str(output)),
        ]
        if status := subprocess.run(command, check=False).returncode:  # noqa: S603  # the user's compiler
            raise OSError(f"{command[0]} exited with status {status}")
        output.replace(target)


def _bundled_openssl() -> list[str]:
    """Return the flags for an OpenSSL that came with this Python, as in a conda environment."""
    prefix = Path(sys.base_prefix)
    if prefix == Path("/usr") or not (prefix / "include/openssl/ssl.h").exists():
        return []
    return [f"-I{prefix}/include", f"-L{prefix}/lib", f"-Wl,-rpath,{prefix}/lib"]


def get_build_hook() -> type:
    """Return the hook; hatchling calls this, and is installed only during a build."""
    from hatchling.builders.hooks.plugin.interface import BuildHookInterface  # noqa: PLC0415  # see above

    class NativeBuildHook(BuildHookInterface):
        def initialize(self, version: str, build_data: dict[str, Any]) -> None:
            self._scratch = tempfile.TemporaryDirectory()
            is_editable = version == "editable"
            target = HERE / MODULE if is_editable else Path(self._scratch.name) / "module"
            try:
                compile_module(target)
            except OSError as error:
                if os.environ.get("KVORUM_NATIVE", "").strip().lower() == "required":
                    raise
                self.app.display_warning(f"building without the native module: {error}")
                return
            if not is_editable:
                build_data["force_include"][str(target)] = MODULE
                build_data.update(infer_tag=True, pure_python=False)

        def finalize(self, *_: object) -> None:
            self._scratch.cleanup()

    return NativeBuildHook


if __name__ == "__main__":
    try:
        compile_module(HERE / MODULE)
    except OSError as error:
        sys.exit(f"cannot build the native module: {error}")
