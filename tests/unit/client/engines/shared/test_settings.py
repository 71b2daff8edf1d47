"""Connector options as users write them in JSON or YAML."""

import logging
from contextlib import closing
from dataclasses import fields, replace
from pathlib import Path

import pytest

from kvorum import native
from kvorum.client import Client
from kvorum.client.engines.shared.settings import ConnectorSettings, derived_namespace
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.validation import check_name
from tests.unit.client.samples import build

GUIDE = Path(__file__).parents[5] / "docs/guides/connector-options.md"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (None, {}),
        ({"zone": "", "namespace": None, "endpoints": []}, {}),
        ({"endpoints": " a:1, b:2 "}, {"endpoints": ("a:1", "b:2")}),
        ({"endpoints": ["a:1", "[::1]:2"]}, {"endpoints": ("a:1", "[::1]:2")}),
        ({"memory-bytes": "1Gi"}, {"memory_bytes": 1 << 30}),
        ({"memory_bytes": 2e9}, {"memory_bytes": 2 * 10**9}),
        (
            {"break_even": False, "metrics_port": "9400"},
            {"break_even": False, "metrics_port": 9400},
        ),
        ({"break_even": 0, "metrics_port": 9400}, {"break_even": False, "metrics_port": 9400}),
        ({"token_file": "~/token"}, {"token_file": Path.home() / "token"}),
        ({"tier": "Strong", "codec": "RAW"}, {"tier": "strong", "codec": "raw"}),
        (
            {"ttl_s": "1h", "idle-ttl-s": "5m", "adaptive_ttl": "true"},
            {"ttl_s": 3600, "idle_ttl_s": 300, "adaptive_ttl": True},
        ),
    ],
)
def test_options_are_parsed_in_every_accepted_form(options, expected):
    assert ConnectorSettings.parse(options) == ConnectorSettings(**expected)


@pytest.mark.parametrize(
    "options",
    [
        {"endpoints": "no-port"},
        {"namespace": "Has Spaces"},
        {"memory_bytes": 1024},
        {"memory_bytes": -1},
        {"break_even": "perhaps"},
        {"metrics_port": 70_000},
        {"metrics_port": True},
        {"transfer_threads": 0},
        {"transport": "rdma"},
        {"bulk_channels_per_node": 65},
        {"tier": "gold"},
        {"codec": "zip"},
        {"idle_ttl_s": 2**41},
        {"adaptive_ttl": True},
    ],
)
def test_an_invalid_value_names_its_option(options):
    with pytest.raises(InvalidArgumentError) as caught:
        ConnectorSettings.parse(options)
    assert caught.value.field.rpartition(".")[2] in options


@pytest.mark.parametrize(
    ("name", "value"),
    [("idle_ttl_s", 60), ("replicas", 1), ("locality", "host"), ("locality", "local")],
)
def test_an_option_that_the_strong_tier_cannot_honour_is_refused(name, value):
    with pytest.raises(InvalidArgumentError, match="strong tier") as caught:
        ConnectorSettings.parse({"tier": "strong", name: value})
    assert caught.value.field.endswith(name)


@pytest.mark.parametrize("codec", ["int8", "mixed", "fp8"])
def test_a_lossy_codec_is_refused_with_advice(codec):
    with pytest.raises(InvalidArgumentError, match="--kv-cache-dtype fp8"):
        ConnectorSettings.parse({"codec": codec})


def test_shared_contexts_are_refused_by_connectors_that_cannot_pin_them():
    with pytest.raises(InvalidArgumentError, match="shared_contexts"):
        ConnectorSettings.parse({"shared_contexts": True})


@pytest.mark.parametrize("tier", [None, "eventual", "strong"])
def test_an_engine_chooses_its_route_by_the_namespaces_of_its_own_tier(tier):
    names = [derived_namespace(build()), derived_namespace(build(), "strong")]
    usable = list(filter(ConnectorSettings(tier=tier).may_use, names))
    assert usable == [derived_namespace(build(), tier)]


def test_transport_options_reach_the_client_and_the_data_path_is_logged(monkeypatch, caplog):
    monkeypatch.setattr(Client, "connect", lambda _: None)
    options = {"endpoints": "127.0.0.1:1", "transport": "TCP", "bulk-channels-per-node": "16"}
    with (
        caplog.at_level(logging.INFO),
        closing(ConnectorSettings.parse(options).open_client(build())) as client,
    ):
        settings = client.core.operations.planner.settings
    assert (settings.transport, settings.bulk_channels_per_node) == ("tcp", 16)
    assert f"C module is {'in use' if native.ENABLED else 'not in use'}" in caplog.text


def test_a_token_among_the_options_is_rejected_without_showing_it():
    with pytest.raises(InvalidArgumentError, match="token_file") as caught:
        ConnectorSettings.parse({"token": "secret-value"})
    assert "secret-value" not in str(caught.value)


@pytest.mark.parametrize("option", ["token_file", "tls_ca"])
def test_an_unreadable_file_is_a_typed_error_without_the_path(option):
    settings = ConnectorSettings.parse({"endpoints": "127.0.0.1:1", option: "secret-value"})
    with pytest.raises(InvalidArgumentError, match=option) as caught:
        settings.open_client(build())
    assert "secret-value" not in str(caught.value)


@pytest.mark.parametrize("model", ["org/Llama-3.1-8B", "模型", "x" * 1000])
def test_each_fingerprint_has_its_own_valid_namespace(model):
    fingerprint = build(model=model)
    name = check_name(derived_namespace(fingerprint), "namespace")
    assert name != derived_namespace(replace(fingerprint, weights_revision="other"))


@pytest.mark.parametrize(
    ("given", "dtype", "expected"),
    [
        ("", "torch.float16", "float16"),
        ("", "fp8_e4m3", "uint8"),
        ("", None, ""),
        ("Float32", "torch.bfloat16", "float32"),
    ],
)
def test_the_element_type_is_the_engines_unless_it_is_given(given, dtype, expected):
    settings = ConnectorSettings.parse({"element_type": given})
    assert settings.with_dtype(dtype).element_type == expected


def test_the_guide_lists_every_option():
    assert [
        one.name for one in fields(ConnectorSettings) if f"`{one.name}`" not in GUIDE.read_text()
    ] == []
