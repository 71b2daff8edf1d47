"""Opening stores: by URL, lazily, and without repeating what a URL hides."""

from __future__ import annotations

import subprocess
import sys

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.tiers.settings import RemoteSettings
from kvorum.node.tiers.stores import open_store


@pytest.mark.parametrize("url", ["", "ftp://x", "s4://bucket", "C:\\x"])
def test_what_is_no_store_is_refused(url: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        open_store(url, RemoteSettings())
    assert caught.value.field == "cold_store"


def test_a_bad_url_is_not_repeated() -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        open_store("redis://user:password@host:port:1", RemoteSettings())
    assert "password" not in str(caught.value)


def test_a_node_without_such_a_store_imports_none_of_it() -> None:
    code = (
        "import sys, kvorum.node.tiers.host, kvorum.node.tiers.stores\n"
        "heavy = {'google.protobuf', 'grpc', 'obstore', 'redis'} & set(sys.modules)\n"
        "assert not heavy, heavy"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
