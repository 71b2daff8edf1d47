"""Loading settings from flags, environment and file: precedence, parsing and unknown keys."""

from __future__ import annotations

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.values import parse_size
from kvorum.node.config import load_config

MIB = 1 << 20


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("0", 0),
        ("65536", 65_536),
        ("512MiB", 512 * MIB),
        ("512 mib", 512 * MIB),
        (" 1.5GiB ", 3 << 29),
        ("2kB", 2_000),
        ("2KiB", 2_048),
        ("1.5 GB", 1_500_000_000),
        ("3TB", 3 * 10**12),
        ("7b", 7),
    ],
)
def test_valid_size_is_parsed(text: str, size: int) -> None:
    assert parse_size(text) == size


@pytest.mark.parametrize(
    "text", ["", "MiB", "-1", "1e3", "1.5", "0.0001kB", "12 parsecs", "1 2", "\u0661MiB", "1.GB"]
)
def test_invalid_size_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        parse_size(text, "memory")
    assert caught.value.field == "memory"
    assert caught.value.limit or caught.value.hint


def test_flags_override_the_environment_which_overrides_the_file() -> None:
    text = 'name = "file"\nmemory = "16MiB"\ndrain_s = 3\ntls_ca = ""\n'
    environment = {
        "KVORUM_NODE_NAME": "env",
        "KVORUM_NODE_MEMORY": "32MiB",
        "KVORUM_ENDPOINTS": "not a setting of the node",
        "PATH": "/bin",
    }
    config = load_config({"name": "flag", "memory": None}, environment, text)
    assert (config.name, config.memory, config.drain_s) == ("flag", 32 * MIB, 3)


def test_every_setting_type_is_parsed_from_text() -> None:
    environment = {
        "KVORUM_NODE_NAME": "a",
        "KVORUM_NODE_WINDOW": "2MiB",
        "KVORUM_NODE_CONCURRENT_GETS_MAX": "7",
        "KVORUM_NODE_HEARTBEAT_S": "0.25",
    }
    config = load_config({}, environment)
    assert (config.window, config.concurrent_gets_max, config.heartbeat_s) == (2 * MIB, 7, 0.25)


@pytest.mark.parametrize(
    ("field", "flags", "environment", "text"),
    [
        ("memmory", {"name": "a", "memmory": 1}, {}, ""),
        ("memmory", {"name": "a"}, {"KVORUM_NODE_MEMMORY": "1"}, ""),
        ("memmory", {"name": "a"}, {}, "memmory = 1"),
        ("settings", {"name": "a"}, {}, "memory ="),
        ("name", {}, {}, ""),
        ("name", {}, {}, "name = 7"),
        ("memory", {"name": "a"}, {}, "memory = true"),
        ("memory", {"name": "a"}, {}, "memory = 1.5"),
        ("memory", {"name": "a", "memory": "much"}, {}, ""),
        ("drain_s", {"name": "a", "drain_s": "soon"}, {}, ""),
        ("drain_s", {"name": "a"}, {}, "drain_s = [1]"),
        ("concurrent_gets_max", {"name": "a", "concurrent_gets_max": "1.5"}, {}, ""),
    ],
)
def test_unknown_missing_or_mistyped_setting_is_refused(
    field: str, flags: dict[str, object], environment: dict[str, str], text: str
) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        load_config(flags, environment, text)
    assert caught.value.field == field
    assert caught.value.limit or caught.value.hint


def test_sizes_and_durations_are_parsed_with_units() -> None:
    text = '\ufeffmemory = "512Mi"\nspread_max = "32MiB"\ndrain_s = "5m"'
    config = load_config({"name": "n", "poll_s": "50us"}, {"KVORUM_NODE_NAME": "m\n"}, text)
    assert (config.memory, config.spread_max) == (512 << 20, 32 << 20)
    assert (config.drain_s, config.poll_s) == (300, 50e-6)
    assert load_config({}, {"KVORUM_NODE_NAME": "m\n"}).name == "m"


@pytest.mark.parametrize("name", ["repair_max", "scrub_max", "spread_max"])
@pytest.mark.parametrize(
    ("text", "rate"),
    [("64MiB/s", 64 * MIB), ("64MiB", 64 * MIB), ("8Gbit", 10**9), ("1GB", 10**9), ("1bit", 1)],
)
def test_a_rate_is_written_as_a_rate_or_as_a_size(name: str, text: str, rate: int) -> None:
    assert getattr(load_config({"name": "n", name: text}), name) == rate


@pytest.mark.parametrize(
    ("flags", "environment"), [({"memmory": "1G"}, {}), ({}, {"KVORUM_NODE_MEMMORY": "1G"})]
)
def test_a_misspelled_name_gets_a_short_suggestion(
    flags: dict[str, object], environment: dict[str, str]
) -> None:
    with pytest.raises(InvalidArgumentError, match=r"did you mean memory\?") as caught:
        load_config({"name": "n", **flags}, environment)
    assert len(str(caught.value)) < 120


def test_kubernetes_service_variables_are_ignored() -> None:
    links = {
        "KVORUM_NODE_SERVICE_HOST": "10.0.0.1",
        "KVORUM_NODE_SERVICE_PORT": "7411",
        "KVORUM_NODE_A_SERVICE_PORT_GRPC": "7411",
        "KVORUM_NODE_PORT": "tcp://10.0.0.1:7411",
        "KVORUM_NODE_PORT_7411_TCP": "tcp://10.0.0.1:7411",
        "KVORUM_NODE_PORT_7411_TCP_PORT": "7411",
        "KVORUM_NODE_BULK_PORT": "tcp://10.0.0.2:7412",  # of a Service named kvorum-node-bulk
    }
    assert load_config({"name": "n"}, links) == load_config({"name": "n"})
    assert load_config({"name": "n"}, {"KVORUM_NODE_BULK_PORT": "7412"}).bulk_port == 7412
    with pytest.raises(InvalidArgumentError, match="in the variable KVORUM_NODE_PORT"):
        load_config({"name": "n"}, {"KVORUM_NODE_PORT": "7411"})
