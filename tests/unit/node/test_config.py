"""NodeConfig: ranges of settings, and constraints between them."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from kvorum.core.errors import KvorumError
from kvorum.node.config import UNIX_PATH_BYTES_MAX, NodeConfig

MIB = 1 << 20


def test_default_config_is_valid() -> None:
    config = NodeConfig(name="a")
    assert config.part_bytes_max == 64 * MIB
    assert not config.tls


def test_part_size_limit_scales_down_with_a_small_arena() -> None:
    assert NodeConfig(name="a", memory=8 * MIB).part_bytes_max == 2 * MIB
    assert NodeConfig(name="a", memory=8 * MIB, part_max=MIB).part_bytes_max == MIB


def test_capacity_is_rounded_down_to_whole_granules() -> None:
    assert NodeConfig(name="a", memory=8 * MIB + 4_095).capacity_bytes == 8 * MIB


def test_a_configuration_is_frozen() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        NodeConfig(name="a").memory = 1  # type: ignore[misc]


@pytest.mark.parametrize(
    ("field", "settings"),
    [
        ("name", {"name": ""}),
        ("name", {"name": "Upper"}),
        ("memory", {"memory": MIB - 1}),
        ("memory", {"memory": 16 * MIB, "part_max": 4 * MIB + 1}),
        ("memory", {"memory": True}),
        ("part_max", {"part_max": 64 * MIB + 1}),
        ("listen", {"listen": "0.0.0.0:7000"}),
        ("listen", {"listen": "example.org:7000"}),
        ("listen", {"listen": "127.0.0.1"}),
        ("listen", {"listen": "127.0.0.1:0"}),
        ("tls_key", {"tls_cert": "c"}),
        ("tls_ca", {"tls_cert": "c", "tls_key": "k"}),
        ("tls_cert", {"tls_ca": "a"}),
        ("concurrent_calls_max", {"concurrent_calls_max": 0}),
        ("concurrent_gets_max", {"concurrent_calls_max": 40, "concurrent_gets_max": 41}),
        ("concurrent_puts_max", {"concurrent_calls_max": 40, "concurrent_puts_max": 41}),
        ("call_s_max", {"call_s_max": 60.5}),
        ("call_s_max", {"call_s_max": float("nan")}),
        ("down_after_s", {"down_after_s": 1.5}),
        ("pipe_bytes_max", {"pipe_bytes_max": 16 * MIB}),
        ("pipe_entries_max", {"pipe_entries_max": 1}),
        ("window", {"window": 1}),
        ("drain_s", {"drain_s": -1.0}),
        ("eviction", {"eviction": "random"}),
        ("bulk", {"bulk": 1}),
        ("bulk_port", {"bulk_port": 65_536}),
        ("unix_dir", {"unix_dir": "/" * 93}),
        ("staging_max", {"staging_max": -1}),
        ("index_max", {"index_max": -1}),
        ("memory", {"memory": (1 << 40) + 4_096}),
        ("pinned_max", {"memory": 16 * MIB, "pinned_max": 16 * MIB + 1}),
        ("cold_max", {"cold_dir": "/var/cold"}),
        ("cold_dir", {"cold_max": MIB}),
        ("cold_dir", {"cold_dir": "/mnt/a,/mnt/a/", "cold_max": MIB}),
        ("cold_dir", {"cold_dir": ",", "cold_max": MIB}),
        ("cold_daily_max", {"cold_daily_max": MIB}),
        ("cold_store", {"cold_store": "s3://bucket"}),
        ("consensus", {"consensus": "paxos"}),
        ("consensus", {"etcd_endpoints": "127.0.0.1:2379"}),
        ("etcd_endpoints", {"consensus": "etcd"}),
        ("etcd_key", {"etcd_cert": "node.pem"}),
        ("etcd_username", {"etcd_password_file": "password"}),
        ("rejoin", {"consensus": "etcd", "etcd_endpoints": "127.0.0.1:2379", "rejoin": True}),
        ("offload", {"offload": ""}),
        ("offload", {"offload": "e" * 129}),
    ],
)
def test_invalid_setting_is_refused_with_its_field_name(
    field: str, settings: dict[str, Any]
) -> None:
    with pytest.raises(KvorumError) as caught:
        NodeConfig(**{"name": "a", **settings})
    assert caught.value.field == field
    assert caught.value.limit or caught.value.hint


def test_longest_unix_socket_path_fits_the_limit() -> None:
    """Method: the longest directory, and the longest name that the bulk plane creates in it."""
    folder = NodeConfig(name="a", unix_dir="/" * 92).unix_dir
    assert len(f"{folder}/a-{2**22}.sock") == UNIX_PATH_BYTES_MAX


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.0.1", "[::1]", "localhost"])
def test_loopback_needs_no_tls(host: str) -> None:
    assert NodeConfig(name="a", listen=f"{host}:7000").listen


def test_non_loopback_address_is_allowed_with_tls() -> None:
    config = NodeConfig(name="a", listen="0.0.0.0:7000", tls_cert="c", tls_key="k", tls_ca="a")
    assert config.tls
