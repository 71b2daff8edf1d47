"""Writes the unit of a node, and runs systemd's commands."""

from __future__ import annotations

import importlib.metadata
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import kvorum
from kvorum.core.errors import shown
from kvorum.node.config import NodeConfig
from kvorum.tools.errors import CommandError, FileError
from kvorum.tools.install.node_settings import HOST, MEMBER
from kvorum.tools.local.watchdog import exit_time_s

USER: Final = "kvorum"
UNITS: Final = Path("/etc/systemd/system")
_HOMES: Final = (Path("/home"), Path("/root"), Path("/run/user"))
_SLACK_S: Final = 30
"""Added to the time in which a node exits, because all services stop at once in a shutdown."""
_UNQUOTABLE: Final = re.compile(r"""[\x00-\x1f\x7f"'\\:$]""")
_MARK: Final = "# Written by `kvorum install`."
_UNIT: Final = """\
{mark} Put changes into a drop-in, with `systemctl edit {name}`.
[Unit]
Description=Kvorum {description}
Wants={wants}
After={after}
StartLimitIntervalSec=0

[Service]
Type=exec
User={user}
StateDirectory=kvorum/{role}
StateDirectoryMode=0700
ExecStart={command}
# A node is two processes. Only the first may get SIGTERM: it drains, and then stops the other.
KillMode=mixed
TimeoutStopSec={stop_s}
Restart=on-failure
RestartSec=5s
# If the machine runs out of memory, the kernel kills the cache before an engine.
OOMScoreAdjust=1000
NoNewPrivileges=yes
ProtectSystem=full
ProtectHome=tmpfs
{binds}
[Install]
WantedBy=multi-user.target
"""


def unit_name(role: str) -> str:
    """Return the name of a role's service."""
    return f"kvorum@{role}.service"


def unit_path(role: str) -> Path:
    """Return its file, which takes precedence over a template `kvorum@.service`."""
    return UNITS / unit_name(role)


def installed_unit(role: str) -> str | None:
    """Return the text of a role's unit, if `kvorum install` wrote it."""
    path = unit_path(role)
    if path.is_symlink() or not path.is_file():
        return None
    text = path.read_text(errors="replace")
    return text if text.startswith(_MARK) else None


def render_unit(role: str, config: NodeConfig, arguments: Sequence[str]) -> str:
    """Return the unit that runs a node with this installation of Kvorum.

    Raises:
        FileError: a path cannot be written in a unit.
    """
    directories = [Path(one) for one in config.cold_dirs]
    # Every mount above a drive is named, since it may not be mounted now. Wants= ignores a unit
    # that does not exist, and lets the node start without a drive that has failed.
    mounts = [unit for one in directories for unit in _mount_units(one)]
    wants = list(dict.fromkeys(["network-online.target", *mounts]))
    after = [*wants, unit_name(MEMBER)] if role == HOST else wants  # so that it stops first
    command = [sys.executable, "-P", "-m", "kvorum.cli.main", role, *arguments]
    binds = [f"BindReadOnlyPaths={_quoted(path)}\n" for path in program_paths() if is_in_home(path)]
    binds += [f"BindPaths={_quoted(f'-{path}')}\n" for path in directories if is_in_home(path)]
    return _UNIT.format(
        mark=_MARK,
        name=unit_name(role),
        description="host node" if role == HOST else "member",
        wants=" ".join(wants),
        after=" ".join(after),
        user=USER,
        role=role,
        command=" ".join(map(_quoted, command)),
        stop_s=int(exit_time_s(config)) + _SLACK_S,
        binds="".join(binds),
    )


def program_paths() -> list[Path]:
    """Return the directories with this Python, its packages and Kvorum."""
    # With uv's Python, only `base_exec_prefix` has the link through which that finds its library.
    prefixes = sys.prefix, sys.base_prefix, sys.base_exec_prefix
    paths = {Path(one) for one in (*prefixes, *kvorum.__path__)}
    paths |= {link.parent for link in _links(Path(sys.executable))}
    paths |= {path.resolve() for path in paths}
    return sorted(path for path in paths if paths.isdisjoint(path.parents) and path.is_dir())


def program_identity() -> str:
    """Return a text that changes when Kvorum is installed anew with other files."""
    distribution = importlib.metadata.distribution("kvorum")
    return distribution.read_text("RECORD") or distribution.version


def is_in_home(path: Path) -> bool:
    """Return whether a service sees a path only if its unit names it."""
    return any(map(path.is_relative_to, _HOMES))


def is_booted() -> bool:
    """Return whether systemd runs this machine."""
    return Path("/run/systemd/system").is_dir()


def unit_state(role: str) -> str:
    """Return "running", "restarting" after an exit, or "stopped"."""
    if not is_booted():
        return "stopped"
    state = run("systemctl", "show", "--value", "--property=SubState", unit_name(role))
    if state.startswith("auto-restart"):
        return "restarting"
    return "stopped" if state in ("dead", "failed") else "running"


def last_log_line(role: str) -> str:
    """Return what a node wrote last; empty if the journal does not have it."""
    try:
        field = f"_SYSTEMD_UNIT={unit_name(role)}"
        return run("journalctl", "--quiet", "--output=cat", "--lines=1", field)
    except CommandError:
        return ""


def run(*command: str) -> str:
    """Run a system program and return its output.

    Raises:
        CommandError: it is missing, or has failed.
    """
    search_path = os.pathsep.join([*os.get_exec_path(), "/usr/sbin", "/sbin"])
    if (program := shutil.which(command[0], path=search_path)) is None:
        raise CommandError(f"{command[0]} is not installed")
    done = subprocess.run(  # noqa: S603  # our own command
        [program, *command[1:]],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    if done.returncode:
        raise CommandError(
            f"`{shlex.join(command)}` failed: {done.stderr.strip()}",
            hint="correct that, and repeat the command",
        )
    return done.stdout.strip()


def _links(path: Path) -> Iterator[Path]:
    """Yield a file and each symbolic link's target on the way to it."""
    yield path
    while path.is_symlink():
        path = Path(os.path.normpath(path.parent / path.readlink()))
        yield path


def _mount_units(directory: Path) -> list[str]:
    real = Path(os.path.realpath(directory))
    return [f"{_escaped(path)}.mount" for path in (real, *real.parents[:-1])][::-1]


def _escaped(path: Path) -> str:
    """Return a path as `systemd-escape --path` does."""
    text = os.fsencode(path).strip(b"/")
    text = re.sub(rb"^\.|[^A-Za-z0-9:_./]", lambda match: b"\\x%02x" % match[0][0], text)
    return text.decode().replace("/", "-")


def _quoted(word: str | Path) -> str:
    text = str(word)
    if _UNQUOTABLE.search(text):
        raise FileError(
            f"a unit cannot name the path {shown(text)}",
            limit="no quote, backslash, colon, dollar sign or control character",
        )
    text = text.replace("%", "%%")
    return f'"{text}"' if " " in text else text
