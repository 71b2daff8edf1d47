"""BulkSettings refuses invalid values and names the field."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.bulk.settings import BulkSettings


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"port": -1}, "bulk.port"),
        ({"connections_max": 0}, "bulk.connections_max"),
        ({"requests_max": True}, "bulk.requests_max"),
        ({"stall_s": 0.0}, "bulk.stall_s"),
        ({"call_s_max": limits.CALL_S_MAX + 1}, "bulk.call_s_max"),
        ({"part_bytes_max": limits.PART_BYTES_MAX + 1}, "bulk.part_bytes_max"),
        ({"tls_cert": "a"}, "bulk.tls_key"),
        ({"tls_ca": "a", "tls_key": "b"}, "bulk.tls_cert"),
    ],
)
def test_invalid_bulk_setting_is_refused(changes: dict[str, Any], field: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        BulkSettings(**changes)
    assert caught.value.field == field


def test_tls_is_enabled_only_when_certificates_are_set() -> None:
    assert not BulkSettings().tls
    assert BulkSettings(tls_cert="a", tls_key="b", tls_ca="c").tls
