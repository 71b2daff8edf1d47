"""An ext4 file system on a loop device that can lose power or hang. It needs root.

The drive's image lies on a second such file system, the *backing*. Freezing that one stops the
drive's block device at its next write. Both are mounted in a private mount namespace, which a
separate process holds. That process thaws and unmounts them when its input closes, so also after
this one was killed.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import struct
import subprocess
import threading
from pathlib import Path
from typing import Final, Self

from kvorum.tools.errors import UnsupportedError

_PROGRAMS: Final = ("unshare", "nsenter", "mkfs.ext4", "mount", "umount", "mountpoint", "fsfreeze")
_UNSHARE: Final = ("unshare", "--mount", "--propagation", "private")
_COMMAND_S: Final = 60.0
_LOOP_MAJOR: Final = 7
_FIFREEZE: Final = 0xC0045877  # from linux/fs.h
_FITHAW: Final = 0xC0045878
_EXT4_IOC_SHUTDOWN: Final = 0x8004587D
_NO_LOG_FLUSH: Final = 2
_UNSYNCED: Final = b"unsynced"
_HOLD: Final = """
trap '' HUP INT TERM PIPE
echo ready
cat
mountpoint -q "$0" && fsfreeze --unfreeze "$0"
umount --lazy "$1" "$0"
"""


class LoopDrive:
    """A drive of `size_bytes` with sparse images in the new directory `home`; a context manager.

    Attributes:
        directory: its mount point, which only commands with `prefix` see.
    """

    def __init__(self, home: Path, size_bytes: int) -> None:
        self._home = home.resolve()
        self.directory = self._home / "drive"
        self._backing = self._home / "backing"
        self._image = self._backing / "drive.img"
        self._size_bytes = size_bytes
        self._stack = contextlib.ExitStack()
        self._pid = 0
        self._lock = threading.Lock()  # a cancelled `hang` may still be running at `resume`
        self._is_hung = False

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            self._home.mkdir(parents=True)
            stack.callback(shutil.rmtree, self._home, ignore_errors=True)
            holder = subprocess.Popen(  # noqa: S603  # our own command
                [*_UNSHARE, "sh", "-c", _HOLD, self._backing, self.directory],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # it must outlive a kill of this process group
            )
            stack.enter_context(holder)
            if holder.stdout is None or not holder.stdout.readline():
                raise UnsupportedError("cannot create a mount namespace for a drive")
            self._pid = holder.pid
            self._create(self._home / "backing.img", self._backing, 2 * self._size_bytes)
            self._create(self._image, self.directory, self._size_bytes)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self._stack.close()

    @property
    def prefix(self) -> list[str]:
        """The command prefix that runs a node in the mount namespace."""
        return ["nsenter", "--target", str(self._pid), "--mount", f"--wd={Path.cwd()}"]

    def hang(self) -> None:
        """Stop completing requests, from the next write until `resume`."""
        with self._lock:
            self._control(self._backing, _FIFREEZE)
            self._is_hung = True

    def resume(self) -> None:
        """End `hang`, if it is in effect."""
        with self._lock:
            if self._is_hung:
                self._control(self._backing, _FITHAW)
                self._is_hung = False

    def cut_power(self) -> bool:
        """Drop all that has not reached the device, and mount it again. No file may be open.

        Returns whether a file that was written without a sync has lost its content.
        """
        probe = self._inside(self.directory / "probe")
        probe.unlink(missing_ok=True)  # ext4 flushes a file that was truncated and rewritten
        probe.write_bytes(_UNSYNCED)
        self._control(self.directory, _EXT4_IOC_SHUTDOWN, _NO_LOG_FLUSH)
        _run(*self.prefix, "umount", self.directory)
        self._mount(self._image, self.directory)
        return not probe.exists() or probe.read_bytes() != _UNSYNCED

    def _create(self, image: Path, mount_point: Path, size_bytes: int) -> None:
        try:
            mount_point.mkdir()
            with self._inside(image).open("xb") as file:
                file.truncate(size_bytes)
        except OSError as error:
            raise UnsupportedError(f"cannot create {image}: {error.strerror}") from error
        _run(*self.prefix, "mkfs.ext4", "-qF", "-b4096", "-m0", "-Elazy_journal_init=1", image)
        self._mount(image, mount_point)

    def _mount(self, image: Path, mount_point: Path) -> None:
        _run(*self.prefix, "mount", "-t", "ext4", "-o", "loop,noinit_itable", image, mount_point)

    def _control(self, mount_point: Path, request: int, argument: int = 0) -> None:
        """Send an ioctl to one of the two file systems, and never to the host's below them."""
        fd = os.open(self._inside(mount_point), os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            device = os.fstat(fd).st_dev
            if os.major(device) != _LOOP_MAJOR or device == self._home.stat().st_dev:
                raise UnsupportedError(f"the drive at {mount_point} is not mounted")
            fcntl.ioctl(fd, request, struct.pack("I", argument))
        except OSError as error:
            raise UnsupportedError(f"cannot control {mount_point}: {error.strerror}") from error
        finally:
            os.close(fd)

    def _inside(self, path: Path) -> Path:
        return Path(f"/proc/{self._pid}/root{path}")


def _run(*command: str | Path) -> None:
    try:
        subprocess.run(command, capture_output=True, timeout=_COMMAND_S, check=True)  # noqa: S603  # our own command
    except subprocess.CalledProcessError as error:
        raise UnsupportedError(
            error.stderr.decode(errors="replace").strip() or str(error)
        ) from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UnsupportedError(f"cannot run {command[0]}: {error}") from error


def missing() -> str:
    """Return why this process cannot create drives, or "" if it can."""
    if os.geteuid():
        return "it needs root, to mount loop devices"
    if absent := [name for name in _PROGRAMS if shutil.which(name) is None]:
        return f"it needs {', '.join(absent)}, from util-linux and e2fsprogs"
    if not os.access("/dev/loop-control", os.W_OK):
        return "it needs loop devices, which a container has only if it is privileged"
    try:
        _run(*_UNSHARE, "true")
    except UnsupportedError as error:
        return error.message
    return ""
