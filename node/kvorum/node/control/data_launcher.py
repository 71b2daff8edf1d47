"""Starts, monitors and stops the data process, and reports replication lag to it."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NoReturn

from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.parsing.values import split_address
from kvorum.node.config import NodeConfig
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.ipc.client import ENDED, RemoteDriver
from kvorum.node.ipc.data_settings import DataSettings, Endpoints
from kvorum.node.ipc.messages import Boot, FinishCold
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.driver import start_offloader
from kvorum.node.runtime.process import malloc_environment
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap

_LOG: Final = logging.getLogger(__name__)

START_S: Final = 300.0
"""Startup timeout of the data process, which includes reading the cold tier's footers."""

STOP_S: Final = 10.0
"""Shutdown timeout before the data process is killed. The cold tier is synced by then."""

_POLL_S: Final = 0.01
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

LAG_REPORT_S: Final = 0.05
"""Minimum interval between lag reports, which bounds their cost under heavy replication."""


class DataProcessHandle:
    """The control process's handle on the data process.

    Attributes:
        driver: the IPC client.
        endpoints: addresses of the bulk plane.
    """

    def __init__(
        self, process: subprocess.Popen[bytes], driver: RemoteDriver, endpoints: Endpoints
    ) -> None:
        self.endpoints = endpoints
        self._process = process
        self.driver = driver

    @property
    def private_bytes(self) -> int:
        """Resident memory of the process, excluding the shared arena."""
        try:
            fields = Path(f"/proc/{self._process.pid}/statm").read_text().split()
        except OSError:
            return 0  # exited, or not Linux
        return (int(fields[1]) - int(fields[2])) * _PAGE_BYTES

    async def watch(self) -> None:
        """Wait until the process fails."""
        switching = asyncio.ensure_future(self.driver.follow_arena())
        try:
            await self.driver.watch()
        except UnavailableError as error:
            status = await _wait_exit(self._process, 1.0)
            how = "" if status is None else f" with status {status}"
            raise UnavailableError(f"{error.message}{how}; stopping the node") from error
        finally:
            switching.cancel()

    async def stop(self) -> None:
        """Stop the process and wait for it to exit."""
        self.driver.close()
        await _reap(self._process)
        if self.driver.offloader is not None:
            await asyncio.to_thread(self.driver.offloader.close)


async def launch(arena: Arena, settings: DataSettings, driver: RemoteDriver) -> DataProcessHandle:
    """Start the data process, connect `driver` to it and wait until it is serving.

    Raises:
        InvalidArgumentError: it rejected its settings.
        UnavailableError: it could not be started or exited during startup.
    """
    own_ipc, child_ipc = socket.socketpair()
    own_areas, child_areas = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    driver.areas.open(own_areas)
    with child_ipc, child_areas:
        process = _spawn(child_ipc, arena, child_areas)
    try:
        loop = asyncio.get_running_loop()
        await loop.create_unix_connection(lambda: driver, sock=own_ipc)
        async with asyncio.timeout(START_S):
            endpoints = await driver.apply(Boot(settings))
    except BaseException as error:
        driver.close()
        status = await _reap(process)
        if isinstance(error, TimeoutError):
            raise UnavailableError(
                f"the data process did not start in {START_S:.0f} s", field="node"
            ) from error
        if isinstance(error, UnavailableError) and error.message == ENDED:
            raise UnavailableError(f"{ENDED} with status {status} during startup") from error
        raise
    driver.offloader = start_offloader(settings.offload)
    return DataProcessHandle(process, driver, endpoints)


async def finish_writes(driver: RemoteDriver) -> str:
    """End the writes to the drives, and describe the blocks that they lack; empty if none."""
    try:
        unwritten = await driver.apply(FinishCold())
    except KvorumError as error:
        return f"the last blocks may not be on disk: {error}"
    if not unwritten.blocks:
        return ""
    return f"{unwritten.blocks} blocks are not on disk, because {unwritten.reason}"


def data_settings(
    config: NodeConfig, cluster_map: ClusterMap, identity: NodeIdentity, tenants: tuple[str, ...]
) -> DataSettings:
    """Return the startup settings of the data process."""
    member = identity.member
    return DataSettings(
        name=member.name,
        zone=member.zone,
        shard=member.shard,
        has_peers=len(cluster_map.members) > 1,
        incarnation=identity.incarnation,
        map_digest=identity.map_digest,
        slots=slot_runs(cluster_map.slots),
        capacity_bytes=config.capacity_bytes,
        part_bytes_max=config.part_bytes_max,
        index_bytes_max=config.index_bytes_max,
        pinned_bytes_max=config.pinned_max,
        eviction=config.eviction,
        bulk=config.bulk,
        bulk_host=split_address(config.listen or member.address)[0],
        bulk_port=config.bulk_port,
        unix_dir=config.unix_dir,
        staging_bytes_max=config.staging_max,
        tls_cert=config.tls_cert,
        tls_key=config.tls_key,
        tls_ca=config.tls_ca,
        tenants=tenants,
        share_arena_across_tenants=config.share_arena_across_tenants,
        writable_arena=config.writable_arena,
        one_sided_transport=config.one_sided_transport,
        served_users=config.served_users,
        poll_s=config.poll_s,
        io_threads=config.io_threads,
        compact_raw=config.compact_raw,
        state_dir=str(config.state_folder),
        cold_dirs=config.cold_dirs,
        cold_daily_bytes=config.cold_daily_max,
        read_buffer_bytes=config.read_buffer_bytes,
        decode_buffer_bytes=config.decode_buffer_bytes,
        cold_bytes_max=config.cold_max,
        cold_store=config.cold_store,
        discard_drives=config.discard_drives,
        offload=config.offload,
        scrub_bytes_per_s=config.scrub_max,
        log_level=logging.getLogger().getEffectiveLevel(),
        json_logs=config.log_format == "json",
    )


def slot_runs(slots: SlotMap) -> tuple[tuple[int, int], ...]:
    """Return the slot owners as the (count, shard) runs that the data process expects."""
    return tuple((run.count, run.shard) for run in slots.runs())


def _spawn(
    port: socket.socket, arena: Arena, area_socket: socket.socket
) -> subprocess.Popen[bytes]:
    descriptors = (port.fileno(), arena.file, arena.spare, area_socket.fileno())
    command = [sys.executable, "-m", "kvorum.node.data", *map(str, descriptors)]
    try:
        # Same process group, so that signals to the group reach the whole node.
        with _signals_blocked():
            return subprocess.Popen(  # noqa: S603  # our own command
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=descriptors,
                env={**os.environ, **malloc_environment()},
            )
    except OSError as error:
        raise UnavailableError(f"cannot start the data process: {error}") from error


@contextmanager
def _signals_blocked() -> Iterator[None]:
    """Block termination signals. A child inherits the mask and keeps it until it ignores them."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


async def _reap(process: subprocess.Popen[bytes]) -> int | None:
    """Wait for a stopping process to exit, and kill it after `STOP_S`."""
    try:
        status = await _wait_exit(process, STOP_S)
        if status is None:
            _LOG.warning("data process did not exit, killing it")
    finally:
        process.kill()  # no effect if it has exited
    return status if status is not None else await _wait_exit(process, STOP_S)


async def _wait_exit(process: subprocess.Popen[bytes], timeout_s: float) -> int | None:
    """Return the exit status, or None if the process is still running after `timeout_s`."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while process.poll() is None and loop.time() < deadline:  # noqa: ASYNC110  # no event to await
        await asyncio.sleep(_POLL_S)
    return process.returncode


class LagReporter:
    """Reports replication lag to the data process, which includes it in lookup responses.

    `report` receives `Lifecycle.behind_since_ms` whenever it changes.
    """

    def __init__(self, lifecycle: Lifecycle, report: Callable[[int], Awaitable[None]]) -> None:
        self._lifecycle = lifecycle
        self._report = report
        self._changed = asyncio.Event()
        lifecycle.on_lag = self._changed.set

    async def run(self) -> NoReturn:
        """Report changes until cancelled."""
        reported = 0
        while True:
            await self._changed.wait()
            self._changed.clear()
            if (since_ms := self._lifecycle.behind_since_ms) != reported:
                try:
                    await self._report(since_ms)
                    reported = since_ms
                except KvorumError as error:
                    _LOG.debug("lag report failed: since_ms=%d: %s", since_ms, error)
                    self._changed.set()
                await asyncio.sleep(LAG_REPORT_S)
