"""`kvorum doctor` finds each problem of a worker's host, on a cluster with TLS and a tenant."""

import socket
import time

import pytest
import trustme

from kvorum.tools.local.ports import free_ports
from tests.integration.operations.observed import observed_cluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def observed(tmp_path_factory):
    with observed_cluster(tmp_path_factory.mktemp("doctor")) as running:
        yield running


@pytest.fixture
def doctor(observed, here, monkeypatch):
    """Run the command, and return its exit code and the checks that did not pass."""
    for name, value in (observed.environment | {"KVORUM_ZONE": "a"}).items():
        monkeypatch.setenv(name, value)

    def run(*flags):
        done = here("doctor", "--json", *flags)
        problems = [one for one in done.value["checks"] if one["status"] != "ok"]
        assert all(one["remedy"] for one in problems)
        return done.code, {one["check"] for one in problems} - {"C module"}

    return run


def test_a_working_host_passes_every_check(doctor, here):
    assert doctor() == (0, set())
    text = here("doctor").out
    for check in ("gRPC port", "bulk port", "token", "versions", "clock", "zone", "selftest"):
        assert f"ok   {check}: " in text
    assert "ok   TLS rate: one core sends " in text


def test_wrong_settings_are_named(doctor, tmp_path, monkeypatch):
    other, ca, pem = trustme.CA(), tmp_path / "ca.pem", tmp_path / "client.pem"
    other.cert_pem.write_to_path(ca)
    other.issue_cert("client").private_key_and_cert_chain_pem.write_to_path(pem)
    assert doctor("--token", "wrong") == (1, {"token"})
    assert doctor("--zone", "us-east-1a") == (1, {"zone"})
    assert doctor("--endpoint", f"127.0.0.1:{free_ports(1)[0]}") == (1, {"endpoints"})
    assert doctor("--tls-ca", str(ca)) == (1, {"certificates"})
    assert doctor("--tls-cert", str(pem), "--tls-key", str(pem)) == (1, {"certificates"})
    assert doctor("--tls-key", str(pem)) == (1, {"certificates"})
    assert doctor("--tls-ca", str(tmp_path / "missing")) == (1, {"certificates"})
    monkeypatch.delenv("KVORUM_ZONE")
    assert doctor() == (0, {"zone"})
    for kind in ("CA", "CERT", "KEY"):
        monkeypatch.delenv(f"KVORUM_TLS_{kind}")
    assert doctor() == (1, {"cluster map"})


def test_a_name_that_does_not_resolve_is_reported(doctor, monkeypatch):
    def fail(*_):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    assert doctor() == (1, {"DNS"})


def test_a_wrong_clock_is_a_warning(doctor, monkeypatch):
    now = time.time
    monkeypatch.setattr(time, "time", lambda: now() + 60)
    assert doctor() == (0, {"clock"})


def test_a_node_that_is_down_is_named(doctor, observed):
    observed.cluster.kill("kvorum-c-0")
    code, problems = doctor()
    assert code == 1
    assert "gRPC port" in problems
