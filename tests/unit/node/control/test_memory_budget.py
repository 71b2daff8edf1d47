"""The memory formula, the limits that follow from it, and the check at startup."""

import math
from dataclasses import replace
from pathlib import Path

import pytest

from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.machines.change_feed import CHANGE_BYTES_MAX
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.bulk.server import UNSENT_BYTES_MAX
from kvorum.node.bulk.settings import BulkSettings
from kvorum.node.config import NodeConfig
from kvorum.node.control.memory_budget import (
    BUFFER_BYTES,
    COMMAND_BYTES,
    bound_bytes,
    chart_arena_bytes,
    check_memory_limit,
    limits_of,
)
from kvorum.node.ipc.calls import AREA_BYTES
from kvorum.node.member.service.named_values import BUFFERED_BYTES_MAX
from kvorum.node.member.strong.peer_service import FETCHES_MAX, STAGES_MAX

MIB = 1 << 20
GUIDES = Path(__file__).parents[4] / "docs/guides"


def in_pod(limit_mib):
    limit = limit_mib * MIB
    arena = chart_arena_bytes(limit)
    return NodeConfig(name="n", memory=arena, staging_max=0, memory_limit=limit - COMMAND_BYTES)


@pytest.mark.parametrize("limit_mib", [8_192, 65_536, 1 << 20])
def test_a_pod_holds_every_consumer_at_its_limit(limit_mib):
    config = in_pod(limit_mib)
    assert 0 <= config.memory_limit - bound_bytes(config, *limits_of(config)) < MIB


def test_a_disk_adds_its_index_and_its_read_buffers():
    plain = NodeConfig(name="n", memory=8_192 * MIB)
    tiered = replace(plain, cold_dir="disk", cold_max=16 << 40)
    assert tiered.index_bytes_max - plain.index_bytes_max >= 3_000_000 * 820
    added = tiered.index_bytes_max - plain.index_bytes_max + (257 - 128) * MIB
    assert bound_bytes(tiered) - bound_bytes(plain) == added
    limited = replace(tiered, memory_limit=16_384 * MIB)
    assert limited.index_bytes_max == plain.index_bytes_max + 4_096 * MIB
    assert replace(tiered, index_max=MIB).index_bytes_max == MIB


def test_the_guides_state_the_figures_of_the_formula():
    configs = [in_pod(limit) for limit in (640, 2_048, 8_192, 65_536)]
    guide = (GUIDES / "../reference/kubernetes.md").read_text()
    assert " | ".join(f"{one.memory // MIB:,} MiB" for one in configs) in guide
    assert " | ".join(f"{limits_of(one).clients:,}" for one in configs) in guide
    assert " | ".join(f"{limits_of(one).strong_state_bytes // MIB} MiB" for one in configs) in guide
    guide = (GUIDES / "../reference/memory.md").read_text()
    assert f"| {round(BUFFER_BYTES / MIB)} MiB |" in guide
    assert f"{bound_bytes(NodeConfig(name='n')) // MIB:,} MiB" in guide


def test_the_buffers_follow_the_limits_of_their_components():
    log = EmbeddedSettings("c", "g", "n", ("n",))
    assert (
        (STAGES_MAX + FETCHES_MAX) * 3_000_000
        + 2 * BUFFERED_BYTES_MAX  # a value is copied once
        + (log.snapshot_log_bytes + log.keep_bytes + CHANGE_BYTES_MAX)
        + AREA_BYTES
        + BulkSettings().connections_max * ((240 << 10) + UNSENT_BYTES_MAX)
    ) // MIB == BUFFER_BYTES // MIB


def test_nothing_is_limited_without_memory_limit():
    assert limits_of(NodeConfig(name="n")) == (math.inf, math.inf)


@pytest.mark.parametrize(
    ("line", "file"),
    [("0::/pod/box", "pod/memory.max"), ("9:memory:/hidden", "memory/memory.limit_in_bytes")],
)
def test_the_container_memory_limit_is_checked(tmp_path, caplog, line, file):
    for name, text in {"proc/self/cgroup": line, f"sys/fs/cgroup/{file}": str(2 << 30)}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(f"{text}\n")
    check_memory_limit(NodeConfig(name="n"), tmp_path)
    assert not caplog.text
    check_memory_limit(NodeConfig(name="n", memory=900 * MIB), tmp_path)
    assert "may exceed" in caplog.text
    for settings in ({"memory": 2 << 30}, {"memory_limit": 512 * MIB}):
        with pytest.raises(InvalidArgumentError, match="does not fit"):
            check_memory_limit(NodeConfig(name="n", **settings), tmp_path)


@pytest.mark.parametrize("limit_mib", [600, 1_400, 2_516])
def test_the_warning_names_a_sufficient_limit(tmp_path, caplog, limit_mib):
    check_memory_limit(NodeConfig(name="n", memory_limit=limit_mib * MIB), tmp_path)
    assert "raise the limit to 2517MiB" in caplog.text
    caplog.clear()
    check_memory_limit(NodeConfig(name="n", memory_limit=2_517 * MIB), tmp_path)
    assert not caplog.text
