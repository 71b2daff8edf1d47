"""A holder that answers lookups, but whose payload does not reach one reader."""

from dataclasses import replace
from itertools import count

import pytest

from kvorum.tools.chaos.faults.partition import PartitionProxy
from tests.integration.hosts.fleet import (
    BLOCK_BYTES,
    holders,
    is_restored,
    new_fleet,
    prompt_of,
    wait_found,
)
from tests.integration.support.prompts import TIMEOUT_S, store
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


class BulkProxy(PartitionProxy):
    """Cuts only the connections to bulk ports."""

    async def _wait_for_link(self, *_):
        return True

    async def _pump(self, link, reader, writer):
        ends = (one._transport.get_extra_info("peername") for one in (reader, writer))
        is_grpc = any(f"{host}:{port}" in self._addresses() for host, port in ends)
        await super()._pump(("grpc", "grpc") if is_grpc else link, reader, writer)


@pytest.fixture
def proxied(tmp_path):
    def addresses():
        return {node.address: node.name for node in (*cluster.members, *cluster.hosts)}

    def wrap(name, command):
        return ["env", *proxy.environment(name), *direct.wrap(name, command)]

    with BulkProxy(addresses) as proxy, new_fleet(tmp_path, zones=1, hosts=2) as fleet:
        cluster, direct = fleet.cluster, fleet.cluster.settings
        cluster.settings = replace(direct, wrap=wrap)
        cluster.add_host()
        yield fleet, proxy


def test_a_holder_with_a_silent_bulk_port_is_avoided_read_over_grpc_and_used_again(proxied):
    fleet, proxy = proxied
    warm_up, single, *shared = (prompt_of(16, seed) for seed in range(6))
    seeds = count(100)

    def wait_for_locations(prompts):
        eventually(lambda: fleet.member_counters("directory_locations") == [16 * prompts])

    def fetch(prompt):
        return reader.fetch(reader.lookup(prompt.tokens, budget_s=TIMEOUT_S), deadline_s=1)

    def is_pulled():
        store(silent, prompt := prompt_of(16, next(seeds)))
        wait_found(reader, prompt)
        before = fleet.counter(1, "bulk_call_bytes_out")
        assert is_restored(reader, prompt)
        return fleet.counter(1, "bulk_call_bytes_out") - before >= 16 * BLOCK_BYTES

    with fleet.engines(0, 1, 2) as (healthy, silent, reader):
        for prompt in shared:
            store(healthy, prompt)
        wait_for_locations(4)
        for prompt in (warm_up, single, *shared):
            store(silent, prompt)
        wait_for_locations(10)
        eventually(lambda: is_restored(reader, warm_up))
        eventually(lambda: holders(reader, shared[0]) == ["host-1"] * 16)

        proxy.cut([("host-1", "host-2")])
        assert not fetch(shared[0])
        eventually(lambda: fetch(shared[0]))
        assert fleet.counter(0, "sent_bytes")
        assert wait_found(reader, single) == ["host-1"] * 16
        eventually(lambda: fetch(single))
        assert not is_pulled()

        proxy.heal()
        eventually(is_pulled, deadline_s=90)
        eventually(lambda: holders(reader, shared[1]) == ["host-1"] * 16, deadline_s=90)
