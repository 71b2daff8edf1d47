"""Host nodes under the names of Kubernetes pods, which no DNS resolves."""

import asyncio
import socket
from dataclasses import replace

import pytest

from kvorum.client import Tls
from kvorum.client.cluster.status import member_statuses
from kvorum.core.errors import UnavailableError
from kvorum.placement.topology import Member
from kvorum.tools.doctor.nodes import reach
from kvorum.wire.connections.endpoints import Endpoint, connect
from kvorum.wire.options import Transport
from tests.integration.hosts.fleet import (
    BLOCK_BYTES,
    home_of,
    is_restored,
    new_fleet,
    prompt_of,
    wait_found,
)
from tests.integration.support.prompts import TIMEOUT_S, store
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

DOMAIN = "ml.pod.cluster.invalid"


@pytest.fixture(scope="module", params=["127-0-0-1", "0--1"])
def fleet(request, tmp_path_factory):
    if request.param == "0--1":
        try:
            socket.create_server(("::1", 0), family=socket.AF_INET6).close()
        except OSError:
            pytest.skip("needs IPv6 on loopback")
    name = f"{request.param}.{DOMAIN}"
    with new_fleet(tmp_path_factory.mktemp("pods"), host_name=name, zones=1, hosts=2) as made:
        yield made


def registered(fleet):
    hosts = fleet.admin(lambda admin: admin.hosts())
    assert all(DOMAIN in host.address for host in hosts)
    return [Member(host.name, host.zone, 0, host.address) for host in hosts]


def status_of(fleet, host):
    return fleet.admin(lambda admin: member_statuses(admin._rpc, [host], b"", TIMEOUT_S))[0]


def counter(fleet, name):
    return sum(status_of(fleet, host).counters.get(name, 0) for host in registered(fleet))


@pytest.mark.parametrize("transport", ["tcp", "grpc"])
def test_engines_reach_their_hosts_and_hosts_pull_from_each_other(fleet, transport):
    prompt, before = prompt_of(8, len(transport)), counter(fleet, "bulk_call_bytes_out")
    with fleet.engines(0, 1, transport=transport) as (writer, reader):
        store(writer, prompt)
        assert set(wait_found(reader, prompt)) == {"host-0"}
        assert is_restored(reader, prompt)
        assert (home_of(writer), home_of(reader)) == ("host-0", "host-1")
    assert counter(fleet, "bulk_call_bytes_out") - before >= 8 * BLOCK_BYTES


def test_a_pin_reaches_the_members(fleet):
    prompt = prompt_of(8, 9)
    with fleet.engines(0) as (client,):
        store(client, prompt)
        assert client.pin(prompt.tokens) == 8
        eventually(lambda: fleet.json("status")["nodes"][0]["pinned_bytes"] >= 8 * BLOCK_BYTES)


def test_the_doctor_reaches_both_ports(fleet):
    checks = fleet.json("doctor", tenant="alpha")["checks"]
    found = sorted((one["check"], one["status"]) for one in checks if DOMAIN in one["detail"])
    assert found == [("bulk port", "ok")] * 2 + [("gRPC port", "ok")] * 2


def test_a_name_that_the_certificate_lacks_is_refused_at_the_same_ip_address(fleet):
    host, tls = registered(fleet)[0], Tls.from_files(**fleet.tls_files)
    other = replace(host, address=host.address.replace(".ml.", ".other."))
    assert status_of(fleet, host).reachable
    assert not status_of(fleet, other).reachable
    assert asyncio.run(reach("port", other.address, tls, TIMEOUT_S)).check == "certificates"
    with pytest.raises(UnavailableError, match=r"(?i)certificate|mismatch"):
        connect(Endpoint(Transport.TCP, other.address, tls), TIMEOUT_S, host.name)
