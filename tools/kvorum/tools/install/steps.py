"""The changes that `kvorum install` and `kvorum uninstall` make, which can be printed instead."""

from __future__ import annotations

import contextlib
import fcntl
import os
import pwd
import shlex
import textwrap
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.system.files import AtomicFiles
from kvorum.tools.errors import CommandError, FileError, UnsupportedError, UsageError
from kvorum.tools.install import systemd

_AS_ROOT: Final = 'run it with sudo "$(command -v kvorum)"'


class Step(NamedTuple):
    """One change. `detail` is printed only in a dry run."""

    description: str
    action: Callable[[], object]
    detail: str = ""


@dataclass(frozen=True, slots=True)
class File:
    """A file to install. With an `owner` it is secret, and only that user can read it."""

    path: Path
    text: str = field(repr=False)
    owner: str | None = None

    @property
    def mode(self) -> int:
        """Its permissions."""
        return 0o600 if self.owner else 0o644

    def is_current(self) -> bool:
        """Return whether it exists with this text, owner and mode."""
        try:
            found = self.path.stat()
            uid = pwd.getpwnam(self.owner or "root").pw_uid
        except (FileNotFoundError, KeyError):
            return False
        has_access = (found.st_uid, found.st_mode & 0o777) == (uid, self.mode)
        return has_access and self.path.read_bytes() == self.text.encode()


def write_step(file: File) -> Step:
    """Return the step that replaces a file atomically."""

    def write() -> None:
        user = pwd.getpwnam(file.owner or "root")
        with AtomicFiles(is_shared=True) as staged, staged.create(file.path, 0o600) as stream:
            os.fchown(stream.fileno(), user.pw_uid, user.pw_gid)
            os.fchmod(stream.fileno(), file.mode)
            stream.write(file.text.encode())

    if file.owner:
        return Step(f"write {file.path}, readable only by {file.owner}", write)
    return Step(f"write {file.path}", write, "" if file.path.suffix == ".pem" else file.text)


def directory_step(path: Path, owner: str | None = None) -> Step:
    """Return the step that creates a directory: a private one of `owner`, or else a public one."""

    def create() -> None:
        user = pwd.getpwnam(owner or "root")
        path.mkdir(mode=0o700, exist_ok=True)
        # Other users may be able to write to its parent, and so to put a link in its place.
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            os.fchown(descriptor, user.pw_uid, user.pw_gid)
            os.fchmod(descriptor, 0o700 if owner else 0o755)
        finally:
            os.close(descriptor)

    return Step(f"create {path}" + (f" for {owner}" if owner else ""), create)


def command_step(*command: str) -> Step:
    """Return the step that runs a program."""
    return Step(f"run {shlex.join(command)}", partial(systemd.run, *command))


@contextlib.contextmanager
def changing_machine(*, dry_run: bool) -> Iterator[None]:
    """Check that this process may change the machine, and keep a second one from doing so."""
    with contextlib.ExitStack() as stack:
        if not dry_run:
            if os.geteuid() != 0:
                raise UsageError("this command needs root", hint=_AS_ROOT)
            if not systemd.is_booted():
                raise UnsupportedError(
                    "systemd is not running on this machine",
                    hint="`kvorum up --state-dir` serves one host without it",
                )
            lock = os.open(systemd.UNITS, os.O_RDONLY | os.O_CLOEXEC)
            stack.callback(os.close, lock)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise CommandError("another `kvorum install` or `uninstall` is running") from None
        try:
            yield
        except (BrokenPipeError, InterruptedError):
            raise
        except FileError as error:
            if os.geteuid() != 0 and isinstance(error.__cause__, PermissionError):
                raise FileError(error.message, hint=_AS_ROOT) from error
            raise
        except OSError as error:
            hint = "correct that, and repeat the command" if os.geteuid() == 0 else _AS_ROOT
            raise FileError(f"{error.filename}: {error.strerror}", hint=hint) from error


def perform(steps: Sequence[Step], *, dry_run: bool, is_quiet: bool) -> None:
    """Print each step, and take it unless this is a dry run."""
    for step in steps:
        if not is_quiet:
            print(f"would {step.description}" if dry_run else step.description, flush=True)
            if dry_run and step.detail:
                print(textwrap.indent(step.detail.rstrip(), "    "))
        if not dry_run:
            step.action()
