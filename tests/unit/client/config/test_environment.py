"""The connection that a client without endpoints reads from the environment."""

import os
from pathlib import Path

import pytest
import trustme

from kvorum.client import AsyncAdmin, AsyncClient, Client, Tls
from kvorum.client.config import environment
from kvorum.core.errors import InvalidArgumentError
from tests.integration.support.values import OPAQUE


@pytest.fixture(autouse=True)
def variables(monkeypatch, tmp_path):
    for name in [name for name in os.environ if name.startswith("KVORUM_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    Path("text").write_text("some-token\n")
    Path("empty").touch()

    def define(**values):
        for name, value in ({"ENDPOINTS": "127.0.0.1:1"} | values).items():
            monkeypatch.setenv(f"KVORUM_{name}", value)

    return define


def target(*endpoints, **options):
    return AsyncClient(*endpoints, namespace="n", fingerprint=OPAQUE, **options).operations._target


def test_variables_fill_in_missing_arguments(variables):
    variables(ENDPOINTS="127.0.0.1:1, 127.0.0.1:2\n", ZONE="b", TOKEN_FILE="text", TOKEN="")  # noqa: S106  # a file name
    found = target()
    assert (found.endpoints, found.zone) == (("127.0.0.1:1", "127.0.0.1:2"), "b")
    assert found.token_file == Path("text").absolute()


def test_arguments_override_variables_without_reading_them(variables):
    variables(ZONE="NO ZONE", TOKEN_FILE="missing", TLS_CA="missing")  # noqa: S106  # a file name
    assert target(zone="c", token=Path("text"), tls=Tls()).zone == "c"


def test_a_client_with_endpoints_reads_no_variable(variables):
    variables(ENDPOINTS="?", ZONE="b", TOKEN="other", TOKEN_FILE="missing", TLS_CA="missing")  # noqa: S106  # a dummy
    assert target("127.0.0.1:2").zone is None
    assert environment.complete("127.0.0.1:2", None, None) == ("127.0.0.1:2", None, None)
    with pytest.raises(InvalidArgumentError, match="got 0 endpoints"):
        target("")


def test_without_variables_the_cluster_is_that_of_kvorum_up():
    assert target().endpoints[0] == "127.0.0.1:7411"


def test_tls_files_are_reloaded(variables):
    trustme.CA().cert_pem.write_to_path("ca.crt")
    variables(TLS_CA="ca.crt", TLS_CERT="", TLS_KEY=" ")
    _, _, tls = environment.complete(None, None, None)
    renewed = trustme.CA().cert_pem
    renewed.write_to_path("ca.crt")
    assert tls.current().ca == renewed.bytes()


@pytest.mark.parametrize(
    ("values", "field"),
    [
        ({"ENDPOINTS": "", "TOKEN": "secret"}, "ENDPOINTS"),
        ({"BUNDLE": "secret"}, "BUNDLE"),
        ({"BUNDLE": "text"}, "BUNDLE"),
        ({"ENDPOINTS": "no-port"}, "ENDPOINTS"),
        ({"ENDPOINTS": ","}, "ENDPOINTS"),
        ({"ZONE": "Zone A"}, "ZONE"),
        ({"TOKEN": "sécret"}, "TOKEN"),
        ({"TOKEN": "secret", "TOKEN_FILE": "text"}, "TOKEN_FILE"),
        ({"TOKEN_FILE": "secret"}, "TOKEN_FILE"),
        ({"TOKEN_FILE": "empty"}, "TOKEN_FILE"),
        ({"TLS_CA": "missing"}, "TLS_CA"),
        ({"TLS_CA": "text"}, "TLS_CA"),
        ({"TLS_CERT": "text"}, "TLS_KEY"),
        ({"TLS_KEY": "text"}, "TLS_CERT"),
        ({"TLS_CERT": "text", "TLS_KEY": "secret"}, "TLS_KEY"),
    ],
)
def test_an_error_names_the_variable(variables, values, field):
    variables(**values)
    with pytest.raises(InvalidArgumentError) as raised:
        Client(namespace="n", fingerprint=OPAQUE)
    assert raised.value.field == f"KVORUM_{field}"
    assert "cret" not in str(raised.value)


def test_a_token_from_the_environment_is_not_sent_in_plain_text(variables):
    variables(ENDPOINTS="node.invalid:7411", TOKEN_FILE="text")  # noqa: S106  # a file name
    for create in (AsyncAdmin, target):
        with pytest.raises(InvalidArgumentError, match="plain text"):
            create()
