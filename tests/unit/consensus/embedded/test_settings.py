"""`EmbeddedSettings`: bounds and relations between settings."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.core.errors import InvalidArgumentError

GOOD = EmbeddedSettings("c", "g", "a", ("a", "b", "c"))


def test_defaults_are_valid() -> None:
    GOOD.validate()
    replace(GOOD, voters=("a",)).validate()
    assert (GOOD.quorum, GOOD.peers) == (2, ("b", "c"))
    assert replace(GOOD, voters=tuple("edcba")).quorum == 3


@pytest.mark.parametrize(
    ("field", "changes"),
    [
        ("voters", {"voters": ()}),
        ("voters", {"voters": ("a", "a", "b")}),
        ("voters", {"voters": tuple("abcdefghi")}),
        ("cluster", {"cluster": ""}),
        ("group", {"group": "x" * 129}),
        ("voters", {"voters": ("a", "", "b")}),
        ("node", {"node": "z"}),
        ("tick_s", {"tick_s": 0.0}),
        ("tick_s", {"tick_s": 0.07}),
        ("heartbeat_s", {"heartbeat_s": 0.2}),
        ("election_max_s", {"election_max_s": 0.5}),
        ("quorum_silence_s", {"quorum_silence_s": 0.4}),
        ("quorum_silence_s", {"quorum_silence_s": 1.1}),
        ("command_bytes_max", {"command_bytes_max": 0}),
        ("command_bytes_max", {"command_bytes_max": (1 << 20) + 1}),
        ("proposals_max", {"proposals_max": 0}),
        ("proposals_bytes_max", {"proposals_bytes_max": 10}),
        ("reads_max", {"reads_max": 0}),
        ("inflight_max", {"inflight_max": 0}),
        ("segment_bytes", {"segment_bytes": 0}),
        ("snapshot_entries", {"snapshot_entries": 1}),
        ("snapshot_log_bytes", {"snapshot_log_bytes": 1}),
        ("snapshot_log_bytes", {"log_bytes_max": 64 << 20}),
        ("keep_entries", {"keep_entries": -1}),
        ("snapshot_bytes_max", {"snapshot_bytes_max": 0}),
        ("disk_reserve_bytes", {"disk_reserve_bytes": -1}),
    ],
)
def test_invalid_setting_error_names_field_and_limit(
    field: str, changes: dict[str, object]
) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        replace(GOOD, **changes).validate()  # type: ignore[arg-type]
    assert caught.value.field == f"consensus.{field}"
    assert caught.value.limit
