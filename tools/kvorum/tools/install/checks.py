"""Checks that a machine's services could start, before `kvorum install` changes anything."""

from __future__ import annotations

import contextlib
import errno
import os
import pwd
import socket
import stat
import sys
from pathlib import Path
from typing import Final

from kvorum.core.errors import UnavailableError
from kvorum.core.parsing.values import split_address
from kvorum.node.config import NodeConfig
from kvorum.tools.errors import FileError
from kvorum.tools.install import systemd

_SELINUX_ENFORCE: Final = Path("/sys/fs/selinux/enforce")


def service_uid() -> int | None:
    """Return the id of the services' user; None if it does not exist yet."""
    with contextlib.suppress(KeyError):
        return pwd.getpwnam(systemd.USER).pw_uid
    return None


def check_program() -> None:
    """Raise `FileError` unless the services' user can read this installation of Kvorum."""
    for file in (Path(sys.executable), Path(sys.executable).resolve()):
        if _selinux_type(file).endswith("_home_t"):
            raise FileError(
                f"SELinux does not let systemd run {file}, because it is in a home directory",
                hint="install Kvorum into /opt/kvorum, with the system's python3.11 or newer",
            )
    roots = [path for path in systemd.program_paths() if systemd.is_in_home(path)]
    for file in (Path(sys.executable).resolve(), Path(__file__)):
        # The unit mounts these roots, so the permissions of the directories above do not matter.
        paths = [file, *(one for one in file.parents if not any(one in x.parents for x in roots))]
        for path in filter(_is_closed, paths):
            raise FileError(
                f"the user {systemd.USER} could not run Kvorum, because it cannot read {path}",
                hint="allow that with `chmod -R o+rX`, or install Kvorum into /opt/kvorum",
            )


def program_owner() -> str | None:
    """Return the user other than root who can change this installation of Kvorum, if any."""
    uid = Path(__file__).stat().st_uid
    with contextlib.suppress(KeyError):
        return pwd.getpwuid(uid).pw_name if uid else None
    return str(uid)


def needs_creation(directory: Path) -> bool:
    """Return whether a drive's directory must be created, or given to the services' user.

    Raises:
        FileError: that user could not reach it, or it has another user's files.
    """
    parents = () if systemd.is_in_home(directory) else directory.resolve().parents
    for path in filter(_is_closed, parents):
        raise FileError(
            f"the user {systemd.USER} cannot enter {path}",
            field="--drive",
            hint="allow that with `chmod o+x`",
        )
    if directory.exists() and directory.stat().st_uid == service_uid():
        return False
    if directory.is_symlink() or (directory.exists() and any(directory.iterdir())):
        raise FileError(
            f"{directory} exists, and does not belong to the user {systemd.USER}",
            field="--drive",
            hint="move it away, or delete it if it is an earlier cache",
        )
    return True


def check_ports(config: NodeConfig, settings_path: Path) -> None:
    """Raise `UnavailableError` if another program has a port of a node that is not running."""
    host, port = split_address(config.listen or config.address)
    addresses = [(host, port), (host, config.bulk_port)]
    if config.http_listen not in ("", "off"):
        addresses.append(split_address(config.http_listen))
    for address in addresses:
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        try:
            socket.create_server(address, family=family).close()
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise UnavailableError(
                    f"the port {address[1]} of {config.name} is already in use",
                    field="port",
                    hint="stop its program, such as `kvorum up`, or choose another port in "
                    f"{settings_path}",
                ) from error


def _selinux_type(path: Path) -> str:
    """Return the type in a file's label; empty unless SELinux is enforcing."""
    with contextlib.suppress(OSError):
        if _SELINUX_ENFORCE.read_text().strip() == "1":
            label = os.getxattr(path, "security.selinux", follow_symlinks=False)
            return label.decode().split(":")[2]
    return ""


def _is_closed(path: Path) -> bool:
    found = path.stat()
    needed = stat.S_IXOTH if stat.S_ISDIR(found.st_mode) else stat.S_IROTH
    return not found.st_mode & needed and found.st_uid != service_uid()
