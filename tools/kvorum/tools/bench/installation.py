"""Runs the benchmark's nodes and workers from this or another installation of Kvorum."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from kvorum.tools.errors import UsageError

_WITH_THIS_PACKAGE: Final = """
import runpy, sys, types
package = sys.modules["kvorum.tools"] = types.ModuleType("kvorum.tools")
package.__path__ = [sys.argv.pop(1)]
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""
"""Runs a script with this copy of `kvorum.tools`, so that the same code times both clients."""


@dataclass(frozen=True, slots=True)
class Installation:
    """The Kvorum that the interpreter `python` imports; None for the running one."""

    python: Path | None = None

    @classmethod
    def at(cls, path: Path) -> Self:
        """Return the installation of an interpreter or a virtual environment.

        Raises:
            UsageError: the path is neither.
        """
        path = path.expanduser().absolute()  # not resolved: the link selects the environment
        python = path / "bin" / "python" if path.is_dir() else path
        if not python.is_file() or not os.access(python, os.X_OK):
            raise UsageError(
                f"{python} is not an executable file",
                field="--baseline",
                hint="give the Python interpreter or the virtual environment of the other version",
            )
        return cls(python)

    def node(self, _name: str, command: list[str]) -> list[str]:
        """Return the command of a node; a `LocalSettings.wrap`."""
        return [*self.interpreter(), *command[1:]]

    def script(self, path: Path) -> list[str]:
        """Return the command that runs a worker's script."""
        package = str(Path(__file__).parents[1])
        return [*self.interpreter(), "-c", _WITH_THIS_PACKAGE, package, str(path)]

    def interpreter(self) -> list[str]:
        """Return the command that starts the installation's Python."""
        if self.python is None:
            return [sys.executable]
        return ["env", "-u", "PYTHONPATH", str(self.python)]


CURRENT: Final = Installation()
