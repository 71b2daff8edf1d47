"""Peer authentication: which user of this machine has the other end of a socket.

Without TLS, a node serves only its own user, root and those in `allow_users`. A caller talks only
to a listener of its own user, root, the owner of `SOCKET_DIRECTORY` and those in `KVORUM_OWNER`.
The kernel names the user: with `SO_PEERCRED` for a Unix socket, and with sock_diag(7) for TCP.

No verdict is cached by address, because a port passes to another user as soon as it is closed.
"""

from __future__ import annotations

import atexit
import contextlib
import errno
import functools
import grp
import ipaddress
import logging
import math
import os
import pwd
import re
import shlex
import socket
import stat
import struct
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from kvorum.core import error_fields
from kvorum.core.errors import InvalidArgumentError, PermissionDeniedError, UnavailableError, shown
from kvorum.core.parsing.values import split_list

_LOG: Final = logging.getLogger(__name__)

Address: TypeAlias = tuple[str, int]
"""An IP address and a port."""

OWNER_VARIABLE: Final = "KVORUM_OWNER"
SOCKET_DIRECTORY: Final = Path("/run/kvorum")
"""Only root can create it, so its owner is the user whom root chose to run the machine's nodes."""
EVERYONE: Final = "*"

_USER_OR_GROUP: Final = re.compile(r"\*|@?[^\s:,*@-][^\s:,*]{0,255}")
_ACCOUNTS_MAX: Final = 256
_ACCOUNT_S: Final = 60
"""How long an entry of the user database is reused, because reading it may take a network call."""
_LOG_S: Final = 10.0
"""The least time between two log lines about refusals."""
_LOG_SAME_USER_S: Final = 3_600.0
_UIDS: Final = 2**32 - 1
_OVERFLOW_UID_DEFAULT: Final = 65_534
_IPV4_MAPPED: Final = bytes(10) + b"\xff\xff"

# From linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h.
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_REQUEST_ONE: Final = 0x1
_REQUEST_ALL: Final = 0x301
_LOOPBACK_INTERFACE: Final = 1
_NO_COOKIE: Final = 2**64 - 1
_TCP_LISTEN: Final = 10
_REQUEST: Final = struct.Struct("=IHH8xBB6x2s2s16s16sIQ")  # nlmsghdr and inet_diag_req_v2
_STATUS: Final = struct.Struct("=4xH10xi")  # nlmsghdr, and the errno if it has no socket
_SOCKET: Final = struct.Struct("=17xB62xII")  # state, uid and inode in inet_diag_msg
_RESPONSE_BYTES_MAX: Final = 1_024
_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred

_idle_netlinks: Final[list[socket.socket]] = []
"""Opening one takes four times as long as a query. Each has one user at a time, in one process."""


class Users:
    """This process's user, root, and those in `text`: names, ids, `@group`, or `*` for all.

    Raises:
        InvalidArgumentError: `text`, the value of `field`, is malformed.
    """

    def __init__(self, text: str = "", field: str = error_fields.ALLOW_USERS) -> None:
        self._field = field
        self._listed = frozenset(split_list(text))
        for word in self._listed:
            if not _USER_OR_GROUP.fullmatch(word):
                limit = "user names, user ids, @GROUP or *, separated by commas"
                raise InvalidArgumentError(f"invalid user {shown(word)}", field=field, limit=limit)
        self.has_everyone = EVERYONE in self._listed
        self._has_groups = any(word.startswith("@") for word in self._listed)

    def __contains__(self, uid: int | None) -> bool:
        if self.has_everyone:
            return True
        if uid is None:
            return False
        if uid in (0, os.geteuid()) or str(uid) in self._listed:
            return True
        if not self._listed:
            return False
        period = int(time.monotonic() // _ACCOUNT_S)
        return not self._listed.isdisjoint(_names_of(uid, period, with_groups=self._has_groups))

    def check_names(self) -> None:
        """Raise `InvalidArgumentError` if the machine has no user or group with a listed name."""
        for word in sorted(self._listed - {EVERYONE}):
            name, is_group = word.removeprefix("@"), word.startswith("@")
            if name.isdecimal():
                continue
            try:
                (grp.getgrnam if is_group else pwd.getpwnam)(name)
            except (KeyError, ValueError):
                message = f"there is no {'group' if is_group else 'user'} {shown(name)}"
                raise InvalidArgumentError(message, field=self._field) from None


class Gate:
    """Checks the callers of one process's listeners against `allow_users`, and logs refusals."""

    def __init__(self, allow_users: str = "") -> None:
        self._users = Users(allow_users)
        self._log = _RefusalLog()

    def check(self, connection: socket.socket) -> None:
        """Check the caller of an accepted connection.

        Raises:
            PermissionDeniedError: its user is not admitted, or is unknown.
            UnavailableError: the kernel could not be queried.
        """
        if self._users.has_everyone:
            return
        if connection.family == socket.AF_UNIX:
            self._require(_unix_peer(connection))
            return
        try:
            peer, local = connection.getpeername()[:2], connection.getsockname()[:2]
        except OSError:  # it was reset
            self._require(None)
        else:
            self.check_addresses(peer, [local])

    def check_addresses(self, peer: Address, listening: Sequence[Address]) -> None:
        """Like `check`, for a connection from `peer` to one of the addresses in `listening`."""
        if self._users.has_everyone:
            return
        found = [one for local in listening if (one := _find_socket(peer, local)) is not None]
        for uid in [one.uid for one in found] or [None]:
            self._require(uid)

    def _require(self, uid: int | None) -> None:
        if uid in self._users:
            return
        name = shlex.quote(_name(uid))
        error = PermissionDeniedError(
            f"this node serves only its owner and admitted users, not {_describe(uid)}",
            field=error_fields.ALLOW_USERS,
            hint=f"its owner can admit the caller with --allow-users {name}",
        )
        if uid is not None:  # or a port probe, which closes at once, would be logged
            self._log.write(uid, "local caller refused: %s", error)
        raise error


class Listener(NamedTuple):
    """A listening TCP socket. Its inode tells it from a later one at the same address."""

    ip: str
    inode: int


def needs_owner_check(host: str) -> bool:
    """Return whether a connection to `host` without TLS goes through `find_listener`."""
    return bool(_local_ips(host)) and not _owners().has_everyone


def find_listener(host: str, port: int) -> Listener | None:
    """Return the trusted listener at a loopback address; None if nothing listens there.

    A connection to its `ip` has reached it if this returns the same listener before and after.

    Raises:
        UnavailableError: it is another user's, or the kernel could not be queried.
    """
    strangers = []
    for ip in _local_ips(host):
        found = _find_socket((ip, port), None)
        if found is None:
            continue
        if is_owner(found.uid):
            return Listener(ip, found.inode)
        strangers.append(found.uid)
    if strangers:
        raise _untrusted(f"[{host}]:{port}" if ":" in host else f"{host}:{port}", strangers[0])
    return None


def check_unix_listener(connection: socket.socket, path: str) -> None:
    """Raise `UnavailableError` if a connected Unix socket leads to another user's program."""
    if not is_owner(uid := _unix_peer(connection)):
        raise _untrusted(path, uid)


def is_open_to_all(path: Path) -> bool:
    """Return whether any user may have created a path, as one in /tmp; raises `OSError`."""
    shared = stat.S_ISVTX | stat.S_IWOTH
    for entry in (path, *path.parents):
        is_in_shared = entry.parent.stat().st_mode & shared == shared
        if is_in_shared and entry.lstat().st_uid != 0 and not os.path.ismount(entry):
            return True
    return False


def _owners() -> Users:
    return _parse_owners(os.environ.get(OWNER_VARIABLE, ""))


@functools.lru_cache(maxsize=1)
def _parse_owners(text: str) -> Users:
    try:
        return Users(text, OWNER_VARIABLE)
    except InvalidArgumentError as error:  # every connection reads it, and none expects this error
        _LOG.warning("ignoring %s: %s", OWNER_VARIABLE, error)
        return Users()


def is_owner(uid: int | None) -> bool:
    """Return whether clients trust a user's listeners."""
    if uid in _owners():
        return True
    try:
        return uid == SOCKET_DIRECTORY.lstat().st_uid and not is_open_to_all(SOCKET_DIRECTORY)
    except OSError:
        return False


def _untrusted(address: str, uid: int | None) -> UnavailableError:
    setting = f"{OWNER_VARIABLE}={shlex.quote(_name(uid))}"
    error = UnavailableError(
        f"not connecting to {address}: it belongs to {_describe(uid)}",
        field=error_fields.OWNER,
        hint=f"if that user runs your cluster, set {setting}",
    )
    _LISTENER_LOG.write(uid, "%s", error)
    return error


class _RefusalLog:
    """Logs refusals sparingly: callers retry, and another user must not fill the log."""

    def __init__(self) -> None:
        self._last_uid: int | None = None
        self._logged_s = -math.inf

    def write(self, uid: int | None, template: str, error: Exception) -> None:
        now_s = time.monotonic()
        pause_s = _LOG_SAME_USER_S if uid == self._last_uid else _LOG_S
        if now_s - self._logged_s >= pause_s:
            self._last_uid, self._logged_s = uid, now_s
            _LOG.warning(template, error)


_LISTENER_LOG: Final = _RefusalLog()


# The user database.


@functools.lru_cache(maxsize=_ACCOUNTS_MAX)
def _names_of(uid: int, _period: int, *, with_groups: bool) -> tuple[str, ...]:
    """Return a user's name, and then its groups as `@name` and `@id`; nothing if it has none."""
    try:
        account = pwd.getpwuid(uid)
    except KeyError:
        return ()
    names = [account.pw_name]
    for gid in os.getgrouplist(account.pw_name, account.pw_gid) if with_groups else ():
        names.append(f"@{gid}")
        with contextlib.suppress(KeyError):
            names.append(f"@{grp.getgrgid(gid).gr_name}")
    return tuple(names)


def _name(uid: int | None) -> str:
    """Return the word with which `Users` lists a user."""
    if uid is None:
        return EVERYONE
    names = _names_of(uid, int(time.monotonic() // _ACCOUNT_S), with_groups=False)
    return names[0] if names else str(uid)


def _describe(uid: int | None) -> str:
    return "an unidentified user" if uid is None else f"the user {_name(uid)}"


def _mapped(uid: int) -> int | None:
    """Return None for the id that stands for every user outside this process's user namespace."""
    return None if uid == _overflow_uid() else uid


@functools.cache
def _overflow_uid() -> int | None:
    try:
        ranges = Path("/proc/self/uid_map").read_text().splitlines()
    except FileNotFoundError:  # the kernel has no user namespaces
        return None
    if sum(int(line.split()[2]) for line in ranges) == _UIDS:
        return None
    try:
        return int(Path("/proc/sys/kernel/overflowuid").read_text())
    except FileNotFoundError:  # hidden, as by systemd's ProcSubset
        return _OVERFLOW_UID_DEFAULT


# The kernel's sockets.


class _Socket(NamedTuple):
    uid: int | None
    inode: int


def _unix_peer(connection: socket.socket) -> int | None:
    data = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return _mapped(_CREDENTIALS.unpack(data)[1])


@functools.lru_cache(maxsize=64)
def _local_ips(host: str) -> tuple[str, ...]:
    """Return the loopback addresses to which a connection to `host` may go."""
    if host.lower() == "localhost":
        return "127.0.0.1", "::1"
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return ()
    ip = getattr(ip, "ipv4_mapped", None) or ip
    if ip.is_unspecified:
        return ("127.0.0.1",) if ip.version == 4 else ("::1",)
    return (str(ip),) if ip.is_loopback else ()


def _find_socket(local: Address, remote: Address | None) -> _Socket | None:
    """Return the open socket at `local` that is connected to `remote`, or that listens.

    Raises:
        UnavailableError: the kernel could not be queried.
    """
    local_ip = _packed(local[0])
    remote_ip, remote_port = bytes(len(local_ip)), 0
    if remote is not None:
        remote_ip, remote_port = _packed(remote[0]), remote[1]
    if len(remote_ip) != len(local_ip):
        return None
    try:
        query = _query_netlink if _has_netlink() else _query_proc
        for state, uid, inode in query(local_ip, local[1], remote_ip, remote_port):
            # Without such a connection, the kernel answers with a listener at `local`. And a socket
            # that its program has closed has no inode, and may be reported as root's.
            if inode and (state == _TCP_LISTEN) == (remote is None):
                return _Socket(_mapped(uid), inode)
    except OSError as error:
        raise UnavailableError(
            f"cannot identify the user of a local socket: {error.strerror}",
            hint=f"if the system cannot, set allow_users and {OWNER_VARIABLE} to {EVERYONE}",
        ) from error
    return None


def _packed(ip: str) -> bytes:
    if ":" not in ip:
        return socket.inet_aton(ip)
    return socket.inet_pton(socket.AF_INET6, ip.partition("%")[0]).removeprefix(_IPV4_MAPPED)


def _query_netlink(
    local_ip: bytes, local_port: int, remote_ip: bytes, remote_port: int
) -> Iterator[tuple[int, int, int]]:
    """Yield the state, uid and inode of the socket that would receive a packet from `remote_ip`."""
    response = _exchange(_REQUEST_ONE, local_ip, local_port, remote_ip, remote_port)
    kind, status = _STATUS.unpack_from(response)
    if kind == _SOCK_DIAG_BY_FAMILY:
        yield _SOCKET.unpack_from(response)
    elif status != -errno.ENOENT:
        raise OSError(-status, os.strerror(-status))


def _exchange(
    flags: int, local_ip: bytes, local_port: int, remote_ip: bytes, remote_port: int
) -> bytes:
    family = socket.AF_INET if len(local_ip) == 4 else socket.AF_INET6
    head = _REQUEST.size, _SOCK_DIAG_BY_FAMILY, flags, family, socket.IPPROTO_TCP
    ends = local_port.to_bytes(2), remote_port.to_bytes(2), local_ip, remote_ip
    try:
        netlink = _idle_netlinks.pop()
    except IndexError:
        netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG)
    try:
        netlink.send(_REQUEST.pack(*head, *ends, _LOOPBACK_INTERFACE, _NO_COOKIE))
        response = netlink.recv(_RESPONSE_BYTES_MAX, socket.MSG_DONTWAIT)  # `send` has produced it
    except BaseException:
        netlink.close()  # or the next query could get this one's response
        raise
    _idle_netlinks.append(netlink)
    return response


def _close_netlinks() -> None:
    while _idle_netlinks:
        _idle_netlinks.pop().close()


os.register_at_fork(after_in_child=_close_netlinks)
atexit.register(_close_netlinks)


@functools.cache
def _has_netlink() -> bool:
    """Return whether sock_diag knows TCP. Sandboxes such as gVisor, and small kernels, lack it."""
    try:
        # This lists the sockets in no state. A single query fails alike for a missing socket.
        response = _exchange(_REQUEST_ALL, bytes(4), 0, bytes(4), 0)
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
            raise  # and is not cached
        return False
    status: int = _STATUS.unpack_from(response)[1]
    return status == 0


def _query_proc(
    local_ip: bytes, local_port: int, remote_ip: bytes, remote_port: int
) -> Iterator[tuple[int, int, int]]:
    """Like `_query_netlink`, but it reads the list of all sockets, which takes milliseconds."""
    for name in ("tcp", "tcp6"):
        try:
            lines = Path("/proc/self/net", name).read_text().splitlines()
        except FileNotFoundError:
            if name == "tcp":
                raise
            return  # no IPv6
        for fields in map(str.split, lines[1:]):
            (ip, port), remote = _proc_address(fields[1]), _proc_address(fields[2])
            if remote_port:
                matches = ip == local_ip and remote == (remote_ip, remote_port)
            else:
                matches = ip == local_ip or (not any(ip) and len(ip) >= len(local_ip))
            if matches and port == local_port:
                yield int(fields[3], 16), int(fields[7]), int(fields[9])


def _proc_address(text: str) -> tuple[bytes, int]:
    """Parse an address whose IP is written as 32-bit words in the machine's byte order."""
    ip, _, port = text.partition(":")
    words = [int(ip[start : start + 8], 16) for start in range(0, len(ip), 8)]
    return struct.pack(f"={len(words)}I", *words).removeprefix(_IPV4_MAPPED), int(port, 16)
