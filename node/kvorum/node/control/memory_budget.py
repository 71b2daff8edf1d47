"""The most memory that a node uses; see docs/reference/memory.md.

The node's checks at startup, the Helm chart and `kvorum plan` take their numbers from here.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import math
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.node.config import NodeConfig
from kvorum.node.engine.settings import (
    CAPACITY_BYTES_MAX,
    DECODE_BUFFER_BYTES_MAX,
    READ_BUFFER_BYTES_MAX,
    default_cold_index_bytes,
)
from kvorum.system import cgroups
from kvorum.system.memory.free_memory import free_memory

_LOG: Final = logging.getLogger(__name__)
_MIB: Final = 1 << 20

PROCESSES_BYTES: Final = 150_000_000
CALL_BYTES: Final = 3_000_000
"""For each gRPC call with payload."""
BUFFER_BYTES: Final = 96 * CALL_BYTES + (128 + 88 + 66 + 368) * _MIB
"""Strong transfers, named values in transit, recent log entries, the call area, bulk sockets."""
RESP_BYTES: Final = 448 * _MIB
RESP_CONNECTION_BYTES: Final = 1_000_000
CLIENT_BYTES: Final = 256 << 10
BLOCK_BYTES: Final = 360
"""For each strong block."""
VALUE_BYTES: Final = 250
"""For each strong named value, in addition to its name and its inline data."""
STATE_COPIES: Final = 2
"""A replica holds its old strong state until it has loaded a snapshot."""
RESIDENT_BYTES: Final = 576 * _MIB
"""What the chart sets aside for clients and strong state, in addition to 1/64 of the arena."""
COMMAND_BYTES: Final = 100_000_000
"""What the chart sets aside for the preStop hook or one `kubectl exec`."""

_CLIENT_SHARE: Final = 4 / 9
_RESIDENT_BYTES_MIN: Final = 16 * _MIB
_PROCESSES_BYTES_MIN: Final = 64 * _MIB

MEMORY_WAIT_S: Final = 600.0
"""Shorter than the chart's startup probe allows, so that the pod's status gives the reason."""
_MEMORY_POLL_S: Final = 0.25
_MEMORY_LOG_S: Final = 30.0


class Limits(NamedTuple):
    """The limits that follow from `memory_limit`; infinite without it."""

    clients: float
    strong_state_bytes: float


def _mapped_bytes(config: NodeConfig) -> int:
    """Return the arena and the read buffers, with their page tables."""
    return (config.capacity_bytes + config.read_buffer_bytes) * 257 // 256


def fixed_bytes(config: NodeConfig) -> int:
    """Return the processes, the mapped memory with its page tables, the index, staging and RESP."""
    resp = RESP_BYTES + config.resp_connections_max * RESP_CONNECTION_BYTES
    total = PROCESSES_BYTES + _mapped_bytes(config) + config.index_bytes_max + config.staging_max
    total += config.directory_max
    return total + (0 if config.resp_port == "off" else resp)


def _buffer_bytes(config: NodeConfig) -> int:
    return BUFFER_BYTES + _call_bytes(config) + config.decode_buffer_bytes


def _call_bytes(config: NodeConfig) -> int:
    return CALL_BYTES * (config.concurrent_gets_max + config.concurrent_puts_max)


def bound_bytes(config: NodeConfig, clients: int = 0, strong_state_bytes: int = 0) -> int:
    """Return the most memory that a node uses with that many clients and that much strong state."""
    resident = clients * CLIENT_BYTES + STATE_COPIES * strong_state_bytes
    return fixed_bytes(config) + _buffer_bytes(config) + resident


def limits_of(config: NodeConfig) -> Limits:
    """Divide what `memory_limit` leaves between clients and strong state.

    If it is too low for all buffers, they get half of it: buffers are rarely all in use.
    """
    if not config.memory_limit:
        return Limits(math.inf, math.inf)
    left = config.memory_limit - fixed_bytes(config)
    resident = max(
        left - _buffer_bytes(config), min(left // 2, RESIDENT_BYTES), _RESIDENT_BYTES_MIN
    )
    for_clients = int(resident * _CLIENT_SHARE)
    return Limits(for_clients // CLIENT_BYTES, (resident - for_clients) // STATE_COPIES)


def chart_cold_max(cold_bytes: int) -> int:
    """Return the `cold_max` that the Helm chart sets for cold volumes of this total size."""
    return cold_bytes * 9 // 10


def chart_arena_bytes(limit_bytes: int, cold_bytes: int = 0) -> int:
    """Return the arena that the Helm chart gives a pod with default settings.

    Args:
        limit_bytes: the pod's memory limit.
        cold_bytes: the total size of its cold volumes; 0 without a cold tier.
    """
    calls = _call_bytes(NodeConfig(name="default"))
    usable = limit_bytes - PROCESSES_BYTES - COMMAND_BYTES - calls
    arena = min((usable - 48 * _MIB) * 256 // 257, usable * 256 // 273) // _MIB * _MIB
    buffers = BUFFER_BYTES + (0 if cold_bytes else DECODE_BUFFER_BYTES_MAX)
    left = arena - min(buffers + RESIDENT_BYTES + arena // 64, arena // 4)
    if cold_bytes:
        left -= default_cold_index_bytes(chart_cold_max(cold_bytes), limit_bytes - COMMAND_BYTES)
        left -= min(READ_BUFFER_BYTES_MAX, left // 3)
    left = max(left, 64 * _MIB)
    return min(arena, -(-left // _MIB) * _MIB, CAPACITY_BYTES_MAX)


def check_memory_limit(config: NodeConfig, root: Path = Path("/")) -> None:
    """Compare a node's bound with `memory_limit` and with the limit of its container.

    It only warns if a limit is below the bound, because many nodes never reach that. `root`
    contains `proc` and `sys`.

    Raises:
        InvalidArgumentError: the arena and the processes cannot fit.
    """
    limit = min((config.memory_limit or math.inf, *cgroups.memory_limits(root)))
    bound, arena = bound_bytes(config), config.capacity_bytes
    if config.memory_limit:
        bound = max(bound + RESIDENT_BYTES, config.memory_limit)
    hint = f"lower memory, or raise the limit to {math.ceil(bound / _MIB)}MiB"
    if arena + _PROCESSES_BYTES_MIN > limit:
        raise InvalidArgumentError(
            f"an arena of {arena} bytes does not fit in memory_limit or the cgroup's limit",
            field="memory",
            limit=f"{limit} bytes for the whole node",
            hint=hint,
        )
    if bound > limit:
        _LOG.warning("node may exceed its memory limit of %d MiB: %s", limit // _MIB, hint)


async def wait_for_memory(config: NodeConfig, root: Path = Path("/")) -> None:
    """Wait until the machine and the node's cgroups have room for the arena.

    Allocating it earlier would not fail: the kernel would kill a process, perhaps an engine.

    Raises:
        UnavailableError: there is still no room after `MEMORY_WAIT_S`.
    """
    loop = asyncio.get_running_loop()
    started_s = log_at_s = loop.time()
    while error := _memory_shortage(config, root):
        if loop.time() >= started_s + MEMORY_WAIT_S:
            raise error
        if loop.time() >= log_at_s:
            log_at_s = loop.time() + _MEMORY_LOG_S
            _LOG.warning("waiting for memory: %s; %s", error.message, error.hint)
            gc.collect()  # after a restart in this process, garbage may refer to the old arena
        await asyncio.sleep(_MEMORY_POLL_S)
    if log_at_s > started_s:
        _LOG.info("memory is available: waited_s=%.1f", loop.time() - started_s)


def _memory_shortage(config: NodeConfig, root: Path) -> UnavailableError | None:
    needed = _mapped_bytes(config) + _PROCESSES_BYTES_MIN
    for memory in free_memory(root):
        if config.capacity_bytes > memory.total_bytes:
            return None  # waiting cannot help, and `Arena` rejects that size
        if memory.available_bytes >= needed:
            continue
        hint = "free some memory, or lower the setting memory"
        if memory.available_bytes + memory.shared_bytes >= needed:
            hint = (
                f"shared memory takes {memory.shared_bytes // _MIB} MiB: a paused client "
                "may still map the arena of a stopped node; "
                "`grep -l kvorum-arena /proc/*/maps` on the host lists them"
            )
        return UnavailableError(
            f"the node needs {math.ceil(needed / _MIB)} MiB of memory to start, "
            f"but its {memory.scope} has {memory.available_bytes // _MIB} MiB available",
            field="memory",
            hint=hint,
        )
    return None
