"""Opening remote stores by URL: lazy imports, and no credentials in errors."""

from __future__ import annotations

import subprocess
import sys

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.tiers.remote.factory import open_store
from kvorum.node.tiers.settings import RemoteSettings


@pytest.mark.parametrize("url", ["", "ftp://x", "s4://bucket", "C:\\x"])
def test_unsupported_store_url_is_refused(url: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        open_store(url, RemoteSettings())
    assert caught.value.field == "cold_store"


def test_error_for_a_bad_url_does_not_leak_its_password() -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        open_store("redis://user:password@host:port:1", RemoteSettings())
    assert "password" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.smoke
def test_tiers_do_not_import_remote_backends_eagerly() -> None:
    code = (
        "import sys, kvorum.node.tiers.tiers, kvorum.node.tiers.remote.factory\n"
        "heavy = {'google.protobuf', 'grpc', 'obstore', 'redis'} & set(sys.modules)\n"
        "assert not heavy, heavy"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
