"""Peers of earlier releases send and expect these texts."""

import re
from pathlib import Path

from kvorum.core import error_fields
from kvorum.core.write_id import WRITE_ID_FIELD
from kvorum.wire.frames.calls import CALLS_FIELD

ROOT = Path(__file__).parents[3]


def test_the_fields_keep_their_released_texts():
    assert {name: text for name, text in vars(error_fields).items() if name.isupper()} == {
        "ALLOW_USERS": "allow_users",
        "CALLER_INCARNATION": "caller.incarnation",
        "CLIENT": "client",
        "GROUP": "group",
        "NAMESPACE_NAME": "namespace.name",
        "NODE": "node",
        "OWNER": "KVORUM_OWNER",
        "PAYLOAD_MAX": "payload_max",
        "PIN": "pin",
        "PINNED_MAX": "engine.pinned_bytes_max",
        "QUOTA_MARGIN": "quota_margin",
        "STATE_DIR": "state_dir",
    }
    assert (WRITE_ID_FIELD, CALLS_FIELD) == ("write_id", "bulk.calls_max")


def test_no_source_compares_a_field_with_a_literal():
    literal = re.compile(r"""\.field (?:[=!]=|in|not in) [({\[]?["']""")
    sources = list(ROOT.glob("*/kvorum/**/*.py"))
    assert len(sources) > 100
    assert [path.name for path in sources if literal.search(path.read_text("utf-8"))] == []
