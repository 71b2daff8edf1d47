"""One-sided reads with NIXL's UCX backend: RDMA between hosts, and TCP on loopback.

The connection data is each region's address, followed by the NIXL agent's metadata. It travels in
`BulkService.Hello`, so neither NIXL's own listener nor its etcd support is used.

This uses NIXL's bindings directly, because its Python wrapper makes an idle node spin on one core.
"""

from __future__ import annotations

import contextlib
import importlib.util
import logging
import mmap
import os
import secrets
import struct
import time
from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from kvorum.core.errors import DeadlineError, UnavailableError, install_hint
from kvorum.offload.transports.protocol import INTERFACE_VERSION, READ_BYTES_MAX, Region

try:
    # A process can load only one build, and vLLM loads the one that the package nixl selects.
    if importlib.util.find_spec("nixl") is None:
        from nixl_cu12 import _bindings as nixl
    else:
        nixl = importlib.import_module("nixl._bindings")
except ImportError as error:
    raise UnavailableError(
        f"the transport nixl is not installed: {error}",
        field="one_sided_transport",
        hint=install_hint("nixl"),
    ) from error

_LOG: Final = logging.getLogger(__name__)

_ADDRESSES: Final = struct.Struct(f"<{len(Region)}Q")
_IDLE_WAIT_US: Final = 100_000  # an event wakes the progress thread earlier
_POLL_S: Final = 20e-6
_DRAIN_POLL_S: Final = 0.01
_DRAIN_S: Final = 30.0  # longer than a node tolerates a silent data process
_LOOPBACK: Final = {"TLS": "tcp", "NET_DEVICES": "lo"}
# Over TCP, UCX lets any peer that connects read and write any address of the process.
_RDMA_ONLY: Final = {"TLS": "ib"}


class NixlTransport:
    """A `Transport`. The variables `UCX_TLS` and `UCX_NET_DEVICES` override its choice of links."""

    interface_version = INTERFACE_VERSION

    def register(self, regions: Sequence[memoryview], *, loopback: bool) -> NixlRegistration:
        """See `Transport`. NIXL cannot register memory for reading only."""
        return NixlRegistration(regions, loopback=loopback)

    def connect(self, connection_data: bytes, *, loopback: bool) -> NixlReader:
        """See `Transport`."""
        return NixlReader(connection_data, loopback=loopback)


class NixlRegistration:
    """An agent that serves the node's memory."""

    def __init__(self, regions: Sequence[memoryview], *, loopback: bool) -> None:
        self._agent = _agent(regions, loopback=loopback)
        self._regions = regions  # must outlive the agent
        self.connection_data = _ADDRESSES.pack(*map(_address, regions)) + self._agent.getLocalMD()

    def close(self) -> None:
        """Destroy the agent, which closes its connections and deregisters the memory."""
        self._agent = None


class NixlReader:
    """An agent with one registered buffer."""

    def __init__(self, connection_data: bytes, *, loopback: bool) -> None:
        buffer = memoryview(mmap.mmap(-1, READ_BYTES_MAX, flags=mmap.MAP_PRIVATE))
        self._agent = _agent([buffer], loopback=loopback)
        self._buffer = buffer  # must outlive the agent
        self._request = 0  # the handle of an unfinished read
        self._addresses = _ADDRESSES.unpack_from(connection_data)
        self._node = self._agent.loadRemoteMD(connection_data[_ADDRESSES.size :])

    def read(
        self, region: Region, ranges: Sequence[tuple[int, int]], timeout_s: float
    ) -> memoryview:
        """See `Reader`."""
        deadline = time.monotonic() + timeout_s
        base, start = self._addresses[region], _address(self._buffer)
        local, remote, total = [], [], 0
        for offset, size in ranges:
            local.append((start + total, size, 0))
            remote.append((base + offset, size, 0))
            total += size
        self._request = self._agent.createXferReq(
            nixl.NIXL_READ,
            nixl.nixlXferDList(nixl.DRAM_SEG, local),
            nixl.nixlXferDList(nixl.DRAM_SEG, remote),
            self._node,
        )
        if self._agent.postXferReq(self._request) == nixl.NIXL_IN_PROG and not self._wait(deadline):
            raise DeadlineError(f"NIXL read of {total} bytes took over {timeout_s:g} s")
        self._agent.releaseXferReq(self._request)
        self._request = 0
        return self._buffer[:total]

    def close(self) -> None:
        """Destroy the agent, which deregisters the buffer, after waiting for an unfinished read.

        Over TCP, UCX may abort the node's process if a reader disconnects during a read.
        """
        try:
            if self._request:
                with contextlib.suppress(Exception):  # a failed read needs no more waiting
                    self._wait(time.monotonic() + _DRAIN_S, _DRAIN_POLL_S)
                self._agent.releaseXferReq(self._request)
        finally:
            self._agent, self._request = None, 0

    def _wait(self, deadline: float, poll_s: float = _POLL_S) -> bool:
        """Return whether the request completed in time. The bindings raise on any error status."""
        while self._agent.getXferStatus(self._request) == nixl.NIXL_IN_PROG:
            if time.monotonic() > deadline:
                return False
            time.sleep(poll_s)
        return True


def _agent(regions: Sequence[memoryview], *, loopback: bool) -> Any:  # noqa: ANN401  # NIXL is untyped here
    """Return a new agent with the regions registered."""
    config = nixl.nixlAgentConfig()
    config.useProgThread = True  # polling from Python would wait for the GIL at every step
    config.pthrDelay = _IDLE_WAIT_US
    config.useListenThread = False
    agent = nixl.nixlAgent(f"kvorum-{secrets.token_hex(8)}", config)
    _warn_about_overrides(loopback=loopback)
    links = _LOOPBACK if loopback else _RDMA_ONLY
    chosen = [f"{key}={value}" for key, value in links.items() if f"UCX_{key}" not in os.environ]
    agent.createBackend("UCX", {"engine_config": ",".join(chosen)})
    memory = [(_address(region), region.nbytes, 0, "") for region in regions]
    agent.registerMem(nixl.nixlRegDList(nixl.DRAM_SEG, memory))
    return agent


def _warn_about_overrides(*, loopback: bool) -> None:
    """Log inherited variables that widen access; they may have been set for another library."""
    if loopback:
        name, effect = "UCX_NET_DEVICES", "allows devices other than loopback"
        is_unsafe = os.environ.get(name, "lo") != "lo"
    else:
        name, effect = "UCX_TLS", "allows TCP"
        is_unsafe = _allows_tcp(os.environ.get(name, "ib"))
    if is_unsafe:
        _LOG.warning(
            "%s=%s %s: other hosts may be able to read and write this process's memory without "
            "authentication; unset the variable for this process",
            name,
            os.environ[name],
            effect,
        )


def _allows_tcp(value: str) -> bool:
    """Parse a `UCX_TLS`: a list of transports, which a leading `^` turns into exclusions."""
    names = {name.strip().lstrip("\\") for name in value.lower().removeprefix("^").split(",")}
    if value.startswith("^"):
        return "tcp" not in names
    return not names.isdisjoint({"all", "tcp", "tcp:aux"})


def _address(region: memoryview) -> int:
    return np.frombuffer(region, np.uint8).ctypes.data
