"""A host node finds the members again after all of them have changed their address."""

import pytest

from kvorum.tools.local.ports import free_ports
from tests.integration.hosts.fleet import holders, is_restored, new_fleet, prompt_of
from tests.integration.support.prompts import store
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow


def test_a_host_finds_the_only_member_at_a_seed_and_keeps_its_blocks(tmp_path):
    address, prompt = f"127.0.0.1:{free_ports(1)[0]}", prompt_of(4, 1)
    with new_fleet(tmp_path, spare_seed=address, zones=1, hosts=1) as fleet:
        with fleet.engines(0, namespace="kept") as (client,):
            store(client, prompt)
        (member,) = fleet.cluster.members
        fleet.cluster.move(member.name, address)
        eventually(lambda: fleet.json("status")["host_total"]["serving"] == 1)
        with fleet.engines(0, namespace="kept") as (client,):
            assert holders(client, prompt) == ["host-0"] * 4
            assert is_restored(client, prompt)
