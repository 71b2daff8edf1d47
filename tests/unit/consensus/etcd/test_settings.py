"""`EtcdSettings`: bounds, and redaction of secrets."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvorum.consensus.etcd.settings import EtcdSettings
from kvorum.core.errors import InvalidArgumentError
from kvorum.system.tls_files import TlsMaterial

GOOD = EtcdSettings("c", "g", "a", ("a", "b", "c"), ("127.0.0.1:2379", "localhost:1", "[::1]:2"))
TLS = TlsMaterial(b"authority", b"chain", b"private")


def test_defaults_are_valid() -> None:
    GOOD.validate()
    replace(GOOD, tls=TLS, endpoints=("etcd.example.org:2379",)).validate()
    replace(GOOD, username="u", password="p", prefix="a/b").validate()  # noqa: S106
    assert GOOD.peers == ("b", "c")


@pytest.mark.parametrize(
    ("field", "changes"),
    [
        ("cluster", {"cluster": "a/b"}),
        ("group", {"group": ""}),
        ("group", {"group": "a/b"}),
        ("group", {"group": "x" * 129}),
        ("voters", {"voters": ("a", "b/c")}),
        ("voters", {"voters": ("a", "a")}),
        ("voters", {"voters": tuple("abcdefgh")}),
        ("node", {"node": "z"}),
        ("endpoints", {"endpoints": ()}),
        ("endpoints", {"endpoints": ("127.0.0.1",)}),
        ("endpoints", {"endpoints": ("127.0.0.1:0",)}),
        ("endpoints", {"endpoints": ("127.0.0.1:65536",)}),
        ("endpoints", {"endpoints": ("127.0.0.1:2379",) * 17}),
        ("endpoints", {"endpoints": ("127.0.0.1:2379", "10.0.0.1:2379")}),
        ("endpoints", {"endpoints": ("etcd.example.org:2379",)}),
        ("prefix", {"prefix": ""}),
        ("prefix", {"prefix": "/a"}),
        ("tls.key", {"tls": TlsMaterial(b"authority", b"chain")}),
        ("password", {"username": "u"}),
        ("password", {"password": "p"}),
        ("lease_s", {"lease_s": 1}),
        ("lease_s", {"lease_s": 61}),
        ("call_s", {"call_s": 0.0}),
        ("silence_s", {"silence_s": 0.0}),
        ("backoff_max_s", {"backoff_min_s": 2.0}),
        ("command_bytes_max", {"command_bytes_max": 0}),
        ("command_bytes_max", {"command_bytes_max": (1 << 20) + 1}),
        ("proposals_max", {"proposals_max": 0}),
        ("proposals_bytes_max", {"proposals_bytes_max": 10}),
        ("reads_max", {"reads_max": 0}),
        ("snapshot_entries", {"snapshot_entries": 1}),
        ("keep_entries", {"keep_entries": -1}),
        ("snapshot_bytes_max", {"snapshot_bytes_max": 0}),
    ],
)
def test_invalid_setting_error_names_field_and_limit(
    field: str, changes: dict[str, object]
) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        replace(GOOD, **changes).validate()  # type: ignore[arg-type]
    assert caught.value.field == f"consensus.{field}"
    assert caught.value.limit


def test_repr_hides_secrets() -> None:
    settings = replace(GOOD, tls=TLS, username="u", password="hidden")  # noqa: S106
    assert "hidden" not in repr(settings)
    assert "private" not in repr(settings)
