"""Hosts that leave. `drain_s` exceeds the tests' timeout, so each exit has another reason."""

import pytest

from kvorum.core.errors import InvalidArgumentError, PermissionDeniedError
from kvorum.core.status.host_status import LEAVING, host_status
from tests.integration.hosts.fleet import (
    MIB,
    holders,
    home_of,
    is_restored,
    new_fleet,
    prompt_of,
    wait_found,
)
from tests.integration.support.prompts import store
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    directory, flags = tmp_path_factory.mktemp("drain"), {"drain-s": "1h"}
    with new_fleet(directory, hosts=2, disk_bytes=128 * MIB, node_flags=flags) as fleet:
        yield fleet


@pytest.fixture
def fleet(shared):
    for host in shared.cluster.hosts:
        if not shared.cluster.process(host.name).running:
            shared.cluster.restart(host.name)
    return shared


def states(fleet):
    hosts = fleet.admin(lambda admin: admin.hosts())
    return [host_status(host.problem, host.counters)["state"] for host in hosts]


def exit_reason(fleet, name):
    eventually(lambda: not fleet.cluster.process(name).running)
    log = (fleet.cluster.directory / f"{name}.log").read_text()
    assert "Traceback" not in log
    return log.rpartition("host drained: ")[2].partition("\n")[0]


def test_a_stopped_host_serves_pulls_and_applies_deletes_until_requests_end(fleet):
    kept, deleted, later = (prompt_of(20, number) for number in range(3))
    with fleet.engines(0, 1) as (own, other):
        for prompt in (kept, deleted):
            store(own, prompt)
            wait_found(other, prompt)
        stopped_s = fleet.status(0).uptime_s
        fleet.cluster.process("host-0").terminate()
        eventually(lambda: fleet.member_counters("hosts_leaving") == [1] * 3)
        assert states(fleet) == ["leaving", "up"]
        assert fleet.member_counters("hosts_down") == [0] * 3
        store(own, later)
        assert set(holders(own, later)) == {"host-1"}

        blocks = fleet.status(0).blocks
        assert not other.delete(deleted.tokens).unconfirmed
        assert fleet.status(0).blocks == blocks - 20

        def is_beyond_lease_and_idle_time():
            assert holders(other, kept) == ["host-0"] * 20
            return fleet.status(0).uptime_s > stopped_s + 18

        eventually(is_beyond_lease_and_idle_time)
        assert is_restored(other, kept)
        assert exit_reason(fleet, "host-0").startswith("no block was requested")
        assert states(fleet) == ["up"]


def test_a_drained_host_stays_until_it_is_stopped(fleet, monkeypatch):
    monkeypatch.setattr("kvorum.client.cluster.refresher._REFRESH_S", 1.0)
    prompt = prompt_of(20, 4)
    with fleet.engines(0, 1) as (own, other):
        store(own, prompt)
        wait_found(other, prompt)
        with pytest.raises(InvalidArgumentError, match="host-9"):
            fleet.admin(lambda admin: admin.drain("host-9"))
        with pytest.raises(PermissionDeniedError):
            fleet.admin(lambda admin: admin.drain("host-0"), "alpha")
        assert states(fleet) == ["up", "up"]

        eventually(lambda: not fleet.admin(lambda admin: admin.drain("host-0", timeout_s=0.1)))
        assert not fleet.counter(0, "cold_unwritten_blocks")
        assert fleet.admin(lambda admin: admin.health("host-0"))[0].not_ready == (LEAVING,)
        assert is_restored(other, prompt)
        eventually(lambda: home_of(own) == "host-1")  # at its next refresh, without any store

        assert fleet.member_counters("hosts_failed_searches") == [0] * 3
        fleet.cluster.process("host-1").terminate()
        assert exit_reason(fleet, "host-1") == "no other host serves"
        assert states(fleet) == ["leaving"]
        store(other, prompt)
        eventually(lambda: all(fleet.member_counters("hosts_failed_searches")))
        fleet.cluster.process("host-0").terminate()
        assert exit_reason(fleet, "host-0") == "no other host serves"


def test_a_second_signal_ends_the_drain(fleet):
    prompt, process = prompt_of(20, 5), fleet.cluster.process("host-0")
    with fleet.engines(0, 1) as (own, other):
        store(own, prompt)
        wait_found(other, prompt)
        process.terminate()
        eventually(lambda: states(fleet) == ["leaving", "up"])
        process.terminate()
        eventually(lambda: not holders(other, prompt) and not process.running)
        assert states(fleet) == ["up"]


def test_a_host_without_blocks_does_not_wait(fleet):
    name = fleet.cluster.add_host()
    fleet.cluster.remove_host(name)
    assert "drained: it has no blocks" in (fleet.cluster.directory / f"{name}.log").read_text()
