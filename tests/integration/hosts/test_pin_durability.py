"""Pins on members without drives, while members restart and hosts come and go."""

import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from kvorum.client import NamespacePolicy
from kvorum.core.errors import OverloadedError
from tests.integration.hosts.fleet import (
    BLOCK_BYTES,
    MIB,
    MODEL,
    home_of,
    is_restored,
    new_fleet,
    prompt_of,
    wait_found,
)
from tests.integration.hosts.test_members_as_holders import pinned_copies
from tests.integration.support.prompts import store
from tests.integration.support.settling import eventually
from tests.integration.support.usage import admin_token

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
THREE_COPIES = NamespacePolicy(replicas=3)


def pinned_blocks(fleet, number):
    return fleet.status(number).pinned_bytes // BLOCK_BYTES


def test_pins_outlast_a_kill_of_the_whole_cluster(tmp_path):
    kept, unpinned, deleted, plain = (prompt_of(20, 1, number) for number in range(4))
    with new_fleet(tmp_path, hosts=2) as fleet:
        nodes = [*(member.name for member in fleet.cluster.members), "host-0", "host-1"]
        with fleet.engines(0) as (engine,):
            for prompt in (kept, unpinned, deleted, plain):
                store(engine, prompt)
            assert [engine.pin(prompt.tokens) for prompt in (unpinned, deleted)] == [20, 20]
            assert engine.unpin(unpinned.tokens) == engine.delete(deleted.tokens) == 20
            pinned = engine.pin(kept.tokens)
            for name in nodes:
                fleet.cluster.kill(name)
        assert (pinned, pinned.single_copy) == (20, 0)

        with ThreadPoolExecutor() as pool:
            list(pool.map(fleet.cluster.restart, nodes))
        eventually(lambda: pinned_copies(fleet) == 2 * 20)
        with fleet.engines(1, namespace=engine.namespace) as (engine,):
            eventually(partial(is_restored, engine, kept))
            for prompt in (unpinned, deleted, plain):
                eventually(partial(is_absent, engine, prompt))
        assert sum(fleet.member_counters("cold_records")) == 2 * 20


def is_absent(client, prompt):
    return all(stat.reason for stat in client.stat(prompt.tokens))


def test_a_member_writes_only_pins_and_moves_them_to_its_first_drive(tmp_path):
    kept, ended, plain = (prompt_of(20, 6, number) for number in range(3))
    with (
        new_fleet(tmp_path, hosts=0, zones=1) as fleet,
        fleet.client(namespace="spread", fingerprint=MODEL) as client,
    ):
        for prompt in (kept, ended, plain):
            store(client, prompt)
        assert [client.pin(prompt.tokens) for prompt in (kept, ended)] == [20, 20]
        assert fleet.member_counters("cold_records") == [40]
        client.unpin(ended.tokens)
        eventually(lambda: fleet.member_counters("cold_records") == [20])
        (directory,) = tmp_path.rglob("pinned_blocks")

        fleet.cluster.kill("kvorum-a-0")
        process = fleet.cluster.process("kvorum-a-0")
        process._command += [f"--cold-dir={tmp_path}/drive", "--cold-max=256MiB"]
        process.start()
        eventually(partial(is_restored, client, kept))
        assert all(stat.pinned for stat in client.stat(kept.tokens))
        assert is_absent(client, ended)
        assert not directory.exists()


def test_pins_outlast_restarts_under_other_paths_of_their_directory(tmp_path):
    """The default `state_dir` is a relative path."""
    prompt = prompt_of(20, 9)
    with (
        new_fleet(tmp_path, hosts=0, zones=1) as fleet,
        fleet.client(namespace="spread", fingerprint=MODEL) as client,
    ):
        store(client, prompt)
        assert client.pin(prompt.tokens) == 20
        (directory,) = tmp_path.rglob("pinned_blocks")
        (tmp_path / "link").symlink_to(directory)
        relative = [f"--state-dir={os.path.relpath(directory.parent)}"]
        linked = [f"--cold-dir={tmp_path}/link", "--cold-max=256MiB"]
        for flags in (relative, linked):
            fleet.cluster.kill("kvorum-a-0")
            process = fleet.cluster.process("kvorum-a-0")
            process._command += flags
            process.start()
            eventually(partial(is_restored, client, prompt))
            assert any(directory.glob("*.seg"))


def test_a_pin_that_does_not_fit_on_the_disk_is_refused_and_displaces_none(tmp_path):
    kept, too_long = prompt_of(20, 7), prompt_of(200, 8)
    flags = [f"--cold-dir={tmp_path}/drive", "--cold-max=8MiB"]
    with (
        new_fleet(tmp_path, flags, hosts=0, zones=1) as fleet,
        fleet.client(namespace="spread", fingerprint=MODEL) as client,
    ):
        store(client, kept)
        assert client.pin(kept.tokens) == 20
        store(client, too_long)
        with pytest.raises(OverloadedError, match="cannot pin"):
            client.pin(too_long.tokens)
        assert not any(stat.pinned for stat in client.stat(too_long.tokens))
        fleet.cluster.kill("kvorum-a-0")
        fleet.cluster.restart("kvorum-a-0")
        eventually(partial(is_restored, client, kept))


def test_pins_of_many_times_the_members_arena_outlast_a_kill_of_the_whole_cluster(tmp_path):
    """The member's arena holds 256 blocks, and the host's 1,024."""
    prompts = [prompt_of(320, 2, number) for number in range(5)]
    with new_fleet(tmp_path, ["--memory=16MiB"], hosts=1, zones=1) as fleet:
        with fleet.engines(0) as (engine,):
            for prompt in prompts:
                store(engine, prompt)
                assert engine.pin(prompt.tokens) == 320
            assert engine.pin(prompts[0].tokens) == 320  # only the member's disk has all of it
        assert pinned_blocks(fleet, 0) == 0
        nodes = ["kvorum-a-0", "host-0"]
        for name in nodes:
            fleet.cluster.kill(name)
        for name in nodes:
            fleet.cluster.restart(name)
        with fleet.engines(0, namespace=engine.namespace) as (engine,):
            for prompt in prompts:
                eventually(partial(is_restored, engine, prompt))


def test_an_operator_pins_more_than_the_members_arena_without_a_host_node(tmp_path):
    """The tenant's own token has an "@" too, and must not cost it its host node."""
    prompt, tenants = prompt_of(600, 10), {"alpha": "a-tenant@with-a-long-token"}
    with new_fleet(tmp_path, ["--memory=16MiB"], hosts=1, zones=1, tenants=tenants) as fleet:
        options = {"namespace": "kv", "fingerprint": MODEL}
        with (
            fleet.client(token=tenants["alpha"], **options) as engine,
            fleet.client(token=f"alpha@{admin_token(fleet.cluster)}", **options) as operator,
        ):
            assert (home_of(engine), home_of(operator)) == ("host-0", None)
            store(engine, prompt)
            wait_found(operator, prompt)
            assert operator.pin(prompt.tokens) == 600
            fleet.cluster.kill("host-0")
            eventually(partial(is_restored, operator, prompt))


def test_a_member_serves_and_refills_pins_of_many_times_its_arena(tmp_path):
    """Each arena holds 256 blocks. The second member returns with an empty disk."""
    prompts = [prompt_of(100, 3, number) for number in range(8)]
    with (
        new_fleet(tmp_path, hosts=0, zones=3, memory_bytes=16 * MIB) as fleet,
        fleet.client(namespace="spread", fingerprint=MODEL, policy=THREE_COPIES) as client,
    ):
        for prompt in prompts:
            store(client, prompt)
            assert client.pin(prompt.tokens) == 100
        eventually(lambda: fleet.member_counters("cold_records") == [800] * 3)
        fleet.cluster.kill("kvorum-b-0")
        (directory,) = (x for x in tmp_path.rglob("pinned_blocks") if "kvorum-b-0" in str(x))
        shutil.rmtree(directory)
        fleet.cluster.restart("kvorum-b-0")
        eventually(lambda: fleet.member_counters("cold_records") == [800] * 3)
        for prompt in prompts:
            assert is_restored(client, prompt)


def test_a_pin_through_a_host_is_refused_if_no_member_has_room(tmp_path):
    kept, too_long = prompt_of(20, 4), prompt_of(200, 5)
    flags = [f"--cold-dir={tmp_path}/drive", "--cold-max=8MiB"]
    with new_fleet(tmp_path, flags, hosts=1, zones=1) as fleet, fleet.engines(0) as (engine,):
        store(engine, kept)
        assert engine.pin(kept.tokens) == 20
        store(engine, too_long)
        with pytest.raises(OverloadedError, match="a member has room for"):
            engine.pin(too_long.tokens)
        assert not any(stat.pinned for stat in engine.stat(too_long.tokens))
        assert (pinned_copies(fleet), pinned_blocks(fleet, 0)) == (20, 0)
        assert is_restored(engine, too_long)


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
            fleet.cluster.kill("host-0")
            eventually(partial(is_restored, reader, prompt))
            assert "replica pull failed" not in (tmp_path / "host-1.log").read_text()
            fleet.cluster.kill("kvorum-a-0")
            fleet.cluster.restart("kvorum-a-0")
            fleet.cluster.restart("host-0")
