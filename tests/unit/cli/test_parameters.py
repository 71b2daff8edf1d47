"""Rules for all commands: suggestions, shared flags and parsers, and errors that quote input."""

import click
import pytest

from kvorum.autoscaler.settings import AutoscalerSettings
from kvorum.cli.groups import Group
from kvorum.cli.main import group, run
from kvorum.cli.parameters import Parsed, duration
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.core.config.settings import declaration, dotted_fields, load
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.values import quote_input
from kvorum.node.config import NodeConfig, load_config
from kvorum.tools.errors import ExitCode

TOO_LARGE = {
    "duration": "99999999999999w",
    "float": "1e30%",
    "number": "1e30",
    "price": "$1e30",
    "rate": "99999PB/s",
    "size": "99999PB",
    "size_per_s": "99999PB/s",
    "tokens": "9999M",
}


def commands(command=group, path=()):
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), (*path, name))


@pytest.fixture
def error_of(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)

    def call(*args):
        assert run(args) == ExitCode.USAGE
        return capsys.readouterr().err

    return call


def test_every_misspelled_command_gets_a_suggestion(error_of) -> None:
    for path, command in commands():
        # Click's own groups suggest nothing in its oldest supported release.
        assert isinstance(command, Group) == isinstance(command, click.Group), path
        if path:
            *parents, name = path
            for typed in (f"{name}x", name.upper()):
                assert f"command '{typed}'. Did you mean '{name}'" in error_of(*parents, typed)
    assert "Did you mean" not in error_of("zzz")


def test_every_client_of_a_cluster_takes_both_spellings_of_endpoints() -> None:
    offline = {"analyze", "autoscale simulate", "certs", "check", "init", "plan", "version"}
    # These start their nodes, or find them in a cluster file or through Kubernetes.
    exempt = offline | {"chaos", "controller", "demo", "edge", "host", "node", "up"}
    exempt |= {"install", "machines", "uninstall"}
    for path, command in commands():
        is_runnable = getattr(command, "invoke_without_command", True)
        if is_runnable and not exempt & {path[0], " ".join(path)}:
            assert ["--endpoints", "--endpoint"] in [param.opts for param in command.params], path


@pytest.mark.parametrize(
    "line",
    [
        "up --port 0 --memory 1KiB",
        "up --port 0 --disk 99999PB",
        "up --port 0 --drain 2d",
        "init cluster.toml --cross-zone-price $1e30/GB",
        "status --gib-price -1",
        "node --name a --pinned-max 9GB",
        "node --name a --repair-max 9Xbit/s",
        "plan model --link-rate 100",
        "plan model --disk-rate 9Gb/s",
        "plan model --host-disk 2x3MB",
        "plan model --host-disk 2x3.84",
        "plan model --requests-per-s 5/month",
        "usage set-price --admin-token x 9e20/1M",
        "usage set-price --admin-token x 1 --base-discount 150%",
    ],
)
def test_an_error_quotes_the_flag_as_typed(error_of, line) -> None:
    args = line.split()
    assert repr(args[-1]) in error_of(*args)


def test_an_error_quotes_every_assumption_of_a_plan_as_typed(error_of) -> None:
    for param in dict(commands())["plan",].params:
        if isinstance(param.type, Parsed):
            flag, text = param.opts[0], TOO_LARGE.get(param.type.name, "fp3")
            assert f"{flag} is '{text}'" in error_of("plan", "model", flag, text)


@pytest.mark.parametrize("cls", [NodeConfig, AutoscalerSettings, ConnectorSettings])
def test_an_error_quotes_every_setting_as_typed(cls) -> None:
    required = {"name": "a"} if cls is NodeConfig else {}
    declared = {name: declaration(entry) for name, entry in dotted_fields(cls).items()}
    texts = {
        name: TOO_LARGE[entry.kind.name]
        for name, entry in declared.items()
        if entry.kind.name in TOO_LARGE
    }
    messages = {}
    for name, text in texts.items():
        try:
            load(cls, required | {name: text})
        except InvalidArgumentError as error:
            if error.field.removeprefix("policy.") == name:  # a relation may name another field
                messages[name] = error.message
    assert messages
    for name, message in messages.items():
        assert message.endswith(f" is '{texts[name]}'")


def test_an_error_quotes_variables_and_files_as_typed(error_of, monkeypatch) -> None:
    monkeypatch.setenv("KVORUM_TIMEOUT", "2m")
    assert "is '2m'" in error_of("status")
    for source in (({"KVORUM_NODE_MEMORY": "1Ki"}, ""), ({}, 'memory = "1Ki"')):
        with pytest.raises(InvalidArgumentError, match=r"memory is '1Ki'.* bytes"):
            load_config({"name": "a"}, *source)


@pytest.mark.parametrize(("field", "value"), [("idle_ttl_s", 60.0), ("ttl_s", 160.0)])
def test_an_error_about_another_field_or_value_is_unchanged(field, value) -> None:
    error = InvalidArgumentError(f"{field} is {value}", field=field)
    quote_input(error, "ttl_s", "1m", 60.0, "--ttl")
    assert error.message == f"{field} is {value}"


def test_no_duration_or_size_is_a_plain_number() -> None:
    plain = [
        (path, param.name)
        for path, command in commands()
        for param in command.params
        if param.name.endswith(("_s", "_bytes"))
        and isinstance(param.type, click.types.FloatParamType | click.types.IntParamType)
    ]
    assert plain == []


def test_a_duration_is_checked_against_its_range() -> None:
    assert duration(5, 3_600).convert("1h", None, None) == 3_600
    for text in ("4s", "2h"):
        with pytest.raises(InvalidArgumentError, match="5 to 3600 s"):
            duration(5, 3_600).convert(text, None, None)
