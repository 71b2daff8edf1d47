"""Network: a host for each zone, and a router between them that drops selected traffic.

    zone a ──┐
    zone b ──┼── router ── clients (this process)
    zone c ──┘

Hosts are network namespaces of Linux, which only root may create. A cut silently drops packets in
one direction, and connections stay open.
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self

CLIENTS: Final = "clients"
_CLIENTS_NET: Final = 100
_COMMAND_S: Final = 20.0
_OWNER: Final = re.compile(r"kvorum-(\d+)-")


class Network:
    """Hosts and a router, as a context manager.

    Args:
        zones: a name for each host.
    """

    def __init__(self, zones: Sequence[str]) -> None:
        self._prefix = f"kvorum-{os.getpid()}"
        self._block = 200 + os.getpid() % 50
        self._nets = {zone: number for number, zone in enumerate(zones)} | {CLIENTS: _CLIENTS_NET}
        self._cuts: set[tuple[str, str]] = set()
        self._link = ""

    def __enter__(self) -> Self:
        try:
            self._build()
        except BaseException:
            self._remove()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._remove()

    def address(self, host: str) -> str:
        """Return the address of a host."""
        return f"10.{self._block}.{self._nets[host]}.2"

    def command(self, zone: str) -> list[str]:
        """Return the command prefix that runs a program on a zone's host."""
        return ["ip", "netns", "exec", self._host(zone)]

    @property
    def cuts(self) -> frozenset[tuple[str, str]]:
        """Which hosts cannot reach which."""
        return frozenset(self._cuts)

    def cut(self, source: str, target: str) -> None:
        """Drop what `source` sends to `target`."""
        if (source, target) not in self._cuts:
            self._rule("add", source, target)
            self._cuts.add((source, target))

    def heal(self) -> None:
        """End all cuts."""
        for source, target in sorted(self._cuts):
            self._rule("del", source, target)
        self._cuts.clear()

    def _rule(self, verb: str, source: str, target: str) -> None:
        addresses = ["from", self.address(source), "to", self.address(target)]
        _ip("-n", self._router, "rule", verb, *addresses, "blackhole")

    @property
    def _router(self) -> str:
        return f"{self._prefix}-r"

    def _host(self, zone: str) -> str:
        return f"{self._prefix}-{zone}"

    def _build(self) -> None:
        for name in _stale():
            with contextlib.suppress(RuntimeError):  # another run has just removed it
                _ip("netns", "delete", name)
        _ip("netns", "add", self._router)
        forward = "echo 1 > /proc/sys/net/ipv4/ip_forward"
        _ip("netns", "exec", self._router, "sh", "-c", forward)
        for host, number in self._nets.items():
            near, far = f"kv{os.getpid()}h{number}", f"kv{number}"
            if host == CLIENTS:
                inside: tuple[str, ...] = ()
                _ip("link", "add", near, "type", "veth", "peer", "name", far, "netns", self._router)
                self._link = near
            else:
                inside = ("-n", self._host(host))
                _ip("netns", "add", self._host(host))
                _ip(*inside, "link", "set", "lo", "up")
                peer = ("peer", "name", far, "netns", self._router)
                _ip("link", "add", near, "netns", self._host(host), "type", "veth", *peer)
            gateway = f"10.{self._block}.{number}.1"
            _ip(*inside, "address", "add", f"{self.address(host)}/24", "dev", near)
            _ip(*inside, "link", "set", near, "up")
            _ip("-n", self._router, "address", "add", f"{gateway}/24", "dev", far)
            _ip("-n", self._router, "link", "set", far, "up")
            _ip(*inside, "route", "add", f"10.{self._block}.0.0/16", "via", gateway)

    def _remove(self) -> None:
        """Remove the local link now, and every host; their links disappear asynchronously."""
        if self._link:
            _ip("link", "delete", self._link)
            self._link = ""
        for name in _listed():
            if name.startswith(f"{self._prefix}-"):
                _ip("netns", "delete", name)


def _listed() -> list[str]:
    return [line.split()[0] for line in _ip("netns", "list").splitlines() if line.strip()]


def _stale() -> list[str]:
    """Return the hosts of runs that were killed."""
    owners = {name: _OWNER.match(name) for name in _listed()}
    return [
        name
        for name, owner in owners.items()
        if owner is not None and not Path("/proc", owner[1]).exists()
    ]


def _ip(*words: str) -> str:
    done = subprocess.run(
        ["ip", *words], capture_output=True, text=True, timeout=_COMMAND_S, check=False
    )
    if done.returncode:
        raise RuntimeError(f"ip {' '.join(words)}: {done.stderr.strip()}")
    return done.stdout
