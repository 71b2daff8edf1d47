"""The flags of a connection."""

from __future__ import annotations

import socket
from pathlib import Path

import click
import pytest

from kvorum.cli import options
from kvorum.cli.commands.admin.namespace import update
from kvorum.cli.main import COMMANDS, group, run
from kvorum.cli.options import connection_options
from kvorum.core.errors import InvalidArgumentError
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.errors import ExitCode


def test_connection_repr_hides_the_token() -> None:
    connection = ConnectionOptions(
        endpoints=("127.0.0.1:1",),
        token="a-token-of-a-tenant",  # noqa: S106  # a dummy
        zone="a",
        timeout_s=1.0,
        tls_ca=None,
        tls_cert=None,
        tls_key=None,
    )
    assert "a-token" not in repr(connection)
    assert "zone='a'" in repr(connection)


@pytest.mark.parametrize(("listens", "is_hinted"), [(False, True), (True, False)])
def test_kvorum_up_is_suggested_only_if_nothing_listens_at_the_default_endpoint(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    listens: bool,
    is_hinted: bool,
) -> None:
    """Method: the default address has either no listener or one that does not speak Kvorum."""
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
def test_quota_flag_is_parsed_as_a_size(text: str, size: int) -> None:
    context = update.make_context("update", ["name", "--quota", text])
    assert context.params["quota_bytes"] == size


def token_of(*args: str) -> str | None:
    @click.command()
    @connection_options
    def command(connection: ConnectionOptions, **_: object) -> str | None:
        return connection.token

    return command.main(["--endpoint", "127.0.0.1:1", *args], standalone_mode=False)


def test_the_token_flag_overrides_the_token_file(monkeypatch, tmp_path) -> None:
    monkeypatch.chdir(tmp_path)
    Path("token").write_text("from-file\n")
    monkeypatch.setenv("KVORUM_TOKEN_FILE", "token")
    monkeypatch.setenv("KVORUM_TOKEN", "")
    assert (token_of(), token_of("--token", "from-flag")) == ("from-file", "from-flag")
    monkeypatch.setenv("KVORUM_TOKEN", "from-variable")
    with pytest.raises(InvalidArgumentError, match="both KVORUM_TOKEN and KVORUM_TOKEN_FILE"):
        token_of()


@pytest.mark.parametrize("missing", ["--tls-ca", "--tls-cert", "--tls-key"])
def test_an_unreadable_tls_file_names_its_flag(missing, monkeypatch, tmp_path, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    Path("present.pem").write_text("x")
    files = dict.fromkeys(("--tls-ca", "--tls-cert", "--tls-key"), "present.pem")
    files[missing] = "absent.pem"
    run(["status", "--endpoint=127.0.0.1:1", *[f"{flag}={name}" for flag, name in files.items()]])
    assert f"field: {missing}" in capsys.readouterr().err


def test_no_command_defines_a_flag_twice() -> None:
    commands = [group.get_command(click.Context(group), name) for name in COMMANDS]
    for command in commands:
        commands += getattr(command, "commands", {}).values()
        flags = [flag for parameter in command.params for flag in parameter.opts]
        assert len(flags) == len(set(flags)), command.name


def test_invalid_quota_size_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["namespace", "update", "name", "--quota", "much"]) == ExitCode.USAGE
    assert "field: --quota" in capsys.readouterr().err
