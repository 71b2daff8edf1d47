"""Disk: a small file system for one node, which can be filled; made without being root.

A process of its own holds a mount namespace open, in which a folder is a file system in memory. The
node is started in there, again and again if need be, and finds what it left.
"""

from __future__ import annotations

import errno
import subprocess
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from kvorum.cli.errors import UnsupportedError

_BLOCK_BYTES: Final = 64 << 20
_COMMAND_S: Final = 20.0
_FILLER: Final = "filler"
_UNSHARE: Final = ("unshare", "--user", "--map-root-user", "--mount")
_MOUNTED: Final = b"mounted\n"
_HOLD: Final = 'mount -t tmpfs -o "size=$1" kvorum "$0" && echo mounted && exec cat'


class SmallDisk:
    """One small disk, as a context manager.

    Args:
        folder: where the node finds it; made if it is missing.
        size_bytes: how much it takes.
    """

    def __init__(self, folder: Path, size_bytes: int) -> None:
        self.folder = folder
        self._size_bytes = size_bytes
        self._holder: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self.folder.mkdir(parents=True, exist_ok=True)
        command = [*_UNSHARE, "sh", "-c", _HOLD, str(self.folder), str(self._size_bytes)]
        try:
            # It ends when its standard input does, and so with us.
            self._holder = subprocess.Popen(  # noqa: S603  # our own command
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
            )
        except OSError as error:
            raise UnsupportedError(f"a disk of its own needs unshare: {error}") from error
        if self._holder.stdout is None or self._holder.stdout.readline() != _MOUNTED:
            self._holder.kill()
            _, why = self._holder.communicate()
            text = why.decode(errors="replace").strip()
            raise UnsupportedError(f"this machine gives a node no disk of its own: {text}")
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._end()

    def _end(self) -> None:
        if self._holder is not None:
            self._holder.kill()
            self._holder.communicate()

    @property
    def prefix(self) -> list[str]:
        """What begins the command of a node that is to find the disk."""
        return [
            "nsenter", "--target", str(self._pid), "--user", "--mount", "--preserve-credentials",
        ]  # fmt: skip

    def fill(self) -> None:
        """Write until there is no room."""
        fill(self._inside / _FILLER)

    def free(self) -> None:
        """Take away what `fill` wrote."""
        (self._inside / _FILLER).unlink(missing_ok=True)

    @property
    def _pid(self) -> int:
        if self._holder is None:
            raise UnsupportedError("the disk is not there yet")
        return self._holder.pid

    @property
    def _inside(self) -> Path:
        return Path(f"/proc/{self._pid}/root{self.folder.absolute()}")


def fill(path: Path) -> None:
    """Write a file until its disk has no room."""
    with path.open("wb", buffering=0) as file:
        block = bytes(_BLOCK_BYTES)
        try:
            while True:
                file.write(block)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise


def missing() -> str:
    """Return why no disk can be made here; nothing if one can."""
    try:
        done = subprocess.run(  # noqa: S603  # our own command
            [*_UNSHARE, "true"], capture_output=True, timeout=_COMMAND_S, check=False
        )
    except (OSError, subprocess.SubprocessError) as error:
        return f"unshare does not run: {error}"
    return done.stderr.decode(errors="replace").strip() if done.returncode else ""
