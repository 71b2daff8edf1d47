"""Reading a saved request."""

import json

import pytest

from kvorum.tools.errors import FileError
from kvorum.tools.prompts.request import SavedRequest

MESSAGES = [{"role": "system", "content": "Grüße\r\n"}]


def read(tmp_path, value, encoding="utf-8"):
    path = tmp_path / "request.json"
    text = value if isinstance(value, str) else json.dumps(value, indent=1, ensure_ascii=False)
    path.write_text(text, encoding, newline="\r\n")
    return SavedRequest.read(path, "--request").body()


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_list_of_messages_from_windows(tmp_path, encoding):
    assert read(tmp_path, MESSAGES, encoding) == {"messages": MESSAGES}


def test_only_what_determines_the_kv_is_kept(tmp_path):
    params = {"kvorum": {"save": False}, "lmcache.tag.team": "a"}
    extra = {"cache_salt": "s", "kv_transfer_params": params}
    assert read(tmp_path, {"messages": MESSAGES, "stream": True, "extra_body": extra}) == {
        "messages": MESSAGES,
        "cache_salt": "s",
        "kv_transfer_params": {"lmcache.tag.team": "a"},
    }


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("You are helpful.", "not JSON"),
        ({}, "either messages or prompt"),
        ([], "length >= 1"),
        ([1, 2], r"messages\[0\]"),
        ({"messages": MESSAGES, "cache_salt": 1}, "cache_salt"),
        ({"system": "s", "messages": MESSAGES}, "another API"),
    ],
)
def test_other_contents_are_refused(tmp_path, value, expected):
    with pytest.raises(FileError, match=expected):
        read(tmp_path, value)
