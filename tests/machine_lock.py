"""Lets one slow suite or benchmark at a time run on a machine, from any checkout and user.

It is a POSIX record lock, which no child inherits, so it ends with its process even if that leaves
orphans. `python -m tests.machine_lock COMMAND...` runs any command with it.
"""

from __future__ import annotations

import fcntl
import os
import shlex
import sys
import time
from pathlib import Path

PATH = Path("/tmp/kvorum-machine.lock")  # noqa: S108  # TMPDIR differs between users
VARIABLE = "MACHINE_LOCK"
"""With the value "off", nothing waits. The suites remove `KVORUM_` variables for their children."""
WAIT_S_MAX = 4 * 3_600.0
"""Longer than the longest suite."""

_POLL_S = 0.5
_HOLDER_BYTES_MAX = 500


def acquire() -> None:
    """Hold the lock until this process ends. Exit with an error if it is not free in time."""
    if os.environ.get(VARIABLE) == "off" or {"-h", "--help"} & set(sys.argv):
        return
    fd = _open()
    deadline = time.monotonic() + WAIT_S_MAX
    shown = None
    while not _try_lock(fd):
        holder = os.pread(fd, _HOLDER_BYTES_MAX, 0).decode(errors="replace")
        if time.monotonic() >= deadline:
            sys.exit(f"timed out after {WAIT_S_MAX:g} s: {PATH} is held by {holder!r}")
        if holder != shown:
            shown = holder
            sys.stderr.write(
                f"waiting up to {WAIT_S_MAX:g} s for {PATH}, which is held by {holder!r}; "
                f"set {VARIABLE}=off to run beside it\n"
            )
        time.sleep(_POLL_S)
    owner = f"pid {os.getpid()} of user {os.getuid()} since {time.strftime('%F %T')}"
    os.ftruncate(fd, 0)
    os.write(fd, os.fsencode(f"{owner} in {Path.cwd()}: {shlex.join(sys.orig_argv)}"))
    os.set_inheritable(fd, True)  # or an exec would release the lock
    exempt_children()


def exempt_children() -> None:
    """Let this process and all that it starts from now on run without waiting."""
    os.environ[VARIABLE] = "off"


def _open() -> int:
    umask = os.umask(0)
    try:
        return os.open(PATH, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
    except FileExistsError:  # in /tmp, Linux refuses O_CREAT for another user's file
        return os.open(PATH, os.O_RDWR | os.O_NOFOLLOW)
    finally:
        os.umask(umask)


def _try_lock(fd: int) -> bool:
    try:
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        return False
    return True


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit("usage: python -m tests.machine_lock COMMAND...")
    acquire()
    os.execvp(sys.argv[1], sys.argv[1:])  # noqa: S606  # the user's command
