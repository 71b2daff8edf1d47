"""Pins on members without drives, while members restart and hosts come and go."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from kvorum.core.errors import OverloadedError
from tests.integration.hosts.fleet import BLOCK_BYTES, MIB, is_restored, new_fleet, prompt_of
from tests.integration.hosts.test_members_as_holders import pinned_copies
from tests.integration.support.prompts import store
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def pinned_blocks(fleet, number):
    return fleet.status(number).pinned_bytes // BLOCK_BYTES


def test_pins_outlast_the_loss_of_their_host_and_then_a_restart_of_the_cluster(tmp_path):
    kept, unpinned, deleted = (prompt_of(20, 1, number) for number in range(3))
    with new_fleet(tmp_path, hosts=2, disk_bytes=128 * MIB) as fleet:
        members = [member.name for member in fleet.cluster.members]
        with fleet.engines(0) as (engine,):
            for prompt in (kept, unpinned, deleted):
                store(engine, prompt)
                assert engine.pin(prompt.tokens) == 20
        assert (pinned_blocks(fleet, 0), pinned_blocks(fleet, 1)) == (60, 0)

        fleet.cluster.kill("host-0")
        eventually(lambda: pinned_blocks(fleet, 1) == 60)
        fleet.cluster.shut_down(["host-1"])
        with fleet.engines(1, namespace=engine.namespace) as (engine,):
            eventually(lambda: engine.unpin(unpinned.tokens))
            assert engine.delete(deleted.tokens) == 20
        fleet.cluster.shut_down(members)

        with ThreadPoolExecutor() as pool:
            list(pool.map(fleet.cluster.restart, [*members, "host-1"]))
        eventually(lambda: pinned_copies(fleet) == 2 * 20)
        with fleet.engines(1, namespace=engine.namespace) as (engine,):
            eventually(partial(is_restored, engine, kept))
            assert not any(stat.pinned for stat in engine.stat(unpinned.tokens))
            assert all(stat.reason for stat in engine.stat(deleted.tokens))
        eventually(lambda: pinned_blocks(fleet, 1) == 20)


def test_a_host_can_pin_more_than_it_keeps_if_the_members_have_room(tmp_path):
    """The host has room for 128 pinned blocks, and the members for many more."""
    prompts = [prompt_of(48, 2, number) for number in range(5)]
    too_long = prompt_of(130, 3)
    flags = ["--memory=128MiB"]
    with (
        new_fleet(tmp_path, flags, hosts=1, zones=1, memory_bytes=16 * MIB) as fleet,
        fleet.engines(0) as (engine,),
    ):
        store(engine, too_long)
        with pytest.raises(OverloadedError, match="cannot pin"):
            engine.pin(too_long.tokens)
        for prompt in prompts:
            store(engine, prompt)
            assert engine.pin(prompt.tokens) == 48
            eventually(lambda: not fleet.counter(0, "single_pins"))
        assert (pinned_copies(fleet), pinned_blocks(fleet, 0)) == (240, 128)


@pytest.mark.parametrize("has_drives", [False, True])
def test_a_leaving_host_passes_on_the_pins_that_the_members_have_no_room_for(tmp_path, has_drives):
    prompt = prompt_of(320, 4)
    flags = ["--pinned-max=1MiB"]
    if has_drives:
        flags += [f"--cold-dir={tmp_path}/drive-{{name}}", "--cold-max=256MiB"]
    with new_fleet(tmp_path, flags, memory_bytes=128 * MIB) as fleet:
        with fleet.engines(0) as (engine,):
            store(engine, prompt)
            assert engine.pin(prompt.tokens).single_copy >= 290
        eventually(lambda: fleet.admin(lambda admin: admin.drain("host-0")) == 0)
        fleet.cluster.kill("host-0")
        for number in (1, 2):
            with fleet.engines(number, namespace=engine.namespace) as (engine,):
                eventually(partial(is_restored, engine, prompt))
        eventually(lambda: sum(fleet.counter(number, "single_pins") for number in (1, 2)) >= 290)


def test_a_hosts_first_copy_from_a_restarted_member_succeeds(tmp_path):
    """The host still has its bulk session with the member's earlier run."""
    with (
        new_fleet(tmp_path, zones=1, hosts=2) as fleet,
        fleet.engines(1) as (reader,),
    ):
        for number in range(2):
            prompt = prompt_of(32, 5, number)
            with fleet.engines(0, namespace=reader.namespace) as (writer,):
                store(writer, prompt)
                writer.pin(prompt.tokens)
                eventually(lambda: not fleet.counter(0, "single_pins"))
            fleet.cluster.kill("host-0")
            eventually(partial(is_restored, reader, prompt))
            assert "replica pull failed" not in (tmp_path / "host-1.log").read_text()
            fleet.cluster.kill("kvorum-a-0")
            fleet.cluster.restart("kvorum-a-0")
            fleet.cluster.restart("host-0")
