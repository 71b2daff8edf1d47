"""The flags of a connection."""

from __future__ import annotations

import socket

import pytest

from kvorum.cli import options
from kvorum.cli.commands.namespace import update
from kvorum.cli.errors import ExitCode
from kvorum.cli.main import run
from kvorum.cli.options import Connection


def test_a_connection_keeps_its_token_to_itself() -> None:
    connection = Connection(
        endpoints=("127.0.0.1:1",),
        token="a-token-of-a-tenant",  # noqa: S106  # nobody's
        zone="a",
        timeout_s=1.0,
        tls_ca=None,
        tls_cert=None,
        tls_key=None,
    )
    assert "a-token" not in repr(connection)
    assert "zone='a'" in repr(connection)


@pytest.mark.parametrize(("listens", "is_hinted"), [(False, True), (True, False)])
def test_who_finds_no_cluster_here_is_told_how_to_start_one(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    listens: bool,
    is_hinted: bool,
) -> None:
    """Method: the usual address is that of a socket which does not speak Kvorum, or of none."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        if listens:
            taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        monkeypatch.setattr(options, "ENDPOINTS_DEFAULT", address)
        flags = ["--endpoint", address, "--timeout", "0.5"]
        assert run(["status", *flags]) == ExitCode.UNAVAILABLE
    assert ("`kvorum up`" in capsys.readouterr().err) is is_hinted


@pytest.mark.parametrize(("text", "size"), [("512MiB", 512 << 20), ("0", 0), ("65536", 65_536)])
def test_a_quota_is_a_size(text: str, size: int) -> None:
    context = update.make_context("update", ["name", "--quota", text])
    assert context.params["quota_bytes"] == size


def test_what_is_no_size_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["namespace", "update", "name", "--quota", "much"]) == ExitCode.USAGE
    assert "field: --quota" in capsys.readouterr().err
