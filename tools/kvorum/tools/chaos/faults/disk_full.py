"""A small tmpfs for one node that can be filled, created without root.

A separate process holds the mount namespace open, so the node finds its files after a restart.
"""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final, Self

from kvorum.tools.errors import UnsupportedError

_BLOCK_BYTES: Final = 64 << 20
_COMMAND_S: Final = 20.0
_FILLER: Final = "filler"
_UNSHARE: Final = ("unshare", "--user", "--map-root-user", "--mount")
_MOUNTED: Final = b"mounted\n"
_HOLD: Final = 'mount -t tmpfs -o "size=$1" kvorum "$0" && echo mounted && exec cat'


class SmallDisk:
    """A tmpfs of `size_bytes` mounted at `directory`; a context manager."""

    def __init__(self, directory: Path, size_bytes: int) -> None:
        self.directory = directory
        self._size_bytes = size_bytes
        self._holder: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self.directory.mkdir(parents=True, exist_ok=True)
        command = [*_UNSHARE, "sh", "-c", _HOLD, str(self.directory), str(self._size_bytes)]
        try:
            # It exits when its stdin closes, so it cannot outlive this process.
            self._holder = subprocess.Popen(  # noqa: S603  # our own command
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
            )
        except OSError as error:
            raise UnsupportedError(f"cannot run unshare: {error}") from error
        if self._holder.stdout is None or self._holder.stdout.readline() != _MOUNTED:
            self._holder.kill()
            _, why = self._holder.communicate()
            text = why.decode(errors="replace").strip()
            raise UnsupportedError(f"cannot mount a tmpfs for the node: {text}")
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if self._holder is not None:
            self._holder.kill()
            self._holder.communicate()

    @property
    def prefix(self) -> list[str]:
        """The command prefix that runs a node in the mount namespace."""
        return [
            "nsenter", "--target", str(self._pid), "--user", "--mount", "--preserve-credentials",
        ]  # fmt: skip

    def fill(self, leave_bytes: int = 0) -> None:
        """Fill the disk, except for `leave_bytes`."""
        path = self._inside / _FILLER
        if not leave_bytes:
            fill(path)
            return
        with path.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(path).free - leave_bytes)

    def free(self) -> None:
        """Remove what `fill` wrote."""
        (self._inside / _FILLER).unlink(missing_ok=True)

    @property
    def _pid(self) -> int:
        if self._holder is None:
            raise UnsupportedError("the disk is not mounted")
        return self._holder.pid

    @property
    def _inside(self) -> Path:
        return Path(f"/proc/{self._pid}/root{self.directory.absolute()}")


def fill(path: Path) -> None:
    """Extend a file until its disk has no room."""
    with path.open("ab", buffering=0) as file:
        block = bytes(_BLOCK_BYTES)
        try:
            while True:
                file.write(block)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise


def missing() -> str:
    """Return why user namespaces are unavailable, or "" if they work."""
    try:
        done = subprocess.run(  # noqa: S603  # our own command
            [*_UNSHARE, "true"], capture_output=True, timeout=_COMMAND_S, check=False
        )
    except (OSError, subprocess.SubprocessError) as error:
        return f"cannot run unshare: {error}"
    return done.stderr.decode(errors="replace").strip() if done.returncode else ""
