"""The autoscaler, its signals and its tuning on real host nodes, with mutual TLS."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import numpy as np
import pytest

from kvorum.client import NamespacePolicy
from kvorum.client.tuning import Tuning
from kvorum.core.errors import DeadlineError
from kvorum.placement.hosts.directory import ENTRY_BYTES
from kvorum.tools.local.supervisor import Supervisor
from kvorum.v1.autoscaler_state import STATE_POLICY, decode_state
from tests.integration.hosts.fleet import (
    BLOCK_BYTES,
    MIB,
    MODEL,
    holders,
    is_restored,
    new_fleet,
    prompt_of,
)
from tests.integration.support.prompts import TIMEOUT_S, Prompt, store
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

SMALL = replace(MODEL, layers=1, kv_heads=1, head_size=8)
BLOCKS = 32
LOCATIONS_MAX = 4_000
KEPT, BURST = range(40), range(40, 160)
"""Prompts that fill 32 % of one directory, and a further 96 %."""
QUICK = ("interval_s=2", "signals.timeout_s=10", "control.shards_max=2", "control.dwell_s=3")
QUICK += ("control.scale_in_cooldown_s=3", "control.peak_decay_s=1", "control.derivative_s=0")
QUICK += ("signals.rated_cpu_cores=10",)  # so that only the directory's fill decides


def prompts(numbers):
    return [Prompt.draw(BLOCKS, number, fingerprint=SMALL) for number in numbers]


def remote_share(reader, wanted):
    """Return the share of the prompts that are found whole. A lookup copies nothing."""
    return sum(holders(reader, one) == ["host-0"] * BLOCKS for one in wanted) / len(wanted)


@contextmanager
def reading(client, wanted):
    """Read in a thread, and yield whether each read returned the right bytes."""
    results, done = [], threading.Event()

    def read():
        for prompt in itertools.cycle(wanted):
            if done.wait(0.05):
                return
            results.append(is_restored(client, prompt))

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(read)
        try:
            yield results
        finally:
            done.set()
            future.result()


def note(text):
    print(f"{time.strftime('%T')} {text}")  # noqa: T201  # the figures, with -s


def wait_for_remote_hits(reader, wanted):
    share = eventually(lambda: remote_share(reader, wanted), holds=lambda found: found >= 0.95)
    note(f"remote hits are {share:.0%}")


@contextmanager
def overflow(fleet, reader):
    """Overfill one directory from another namespace, yield a remote client of it, and empty it."""
    with fleet.engines(0, 1, fingerprint=SMALL) as (writer, remote):
        for prompt in prompts(BURST):
            store(writer, prompt)
        eventually(lambda: set(fleet.member_counters("directory_locations")) == {LOCATIONS_MAX})
        share = eventually(lambda: remote_share(reader, prompts(KEPT)), holds=lambda got: got < 0.5)
        note(f"the directory is full; remote hits of the oldest prompts are {share:.0%}")
        yield remote
        fleet.admin(lambda admin: admin.invalidate(writer.namespace), "alpha")
    note("the burst is deleted")


def resized_to(fleet, supervisor, shards):
    def state():
        supervisor.poll()
        time.sleep(1)
        try:
            return decode_state(fleet.admin(lambda admin: admin.policies.get(STATE_POLICY)))
        except DeadlineError:  # on a busy machine
            return None

    def is_done(now):
        is_idle = now is not None and now.shards == shards and not now.goal_shards
        return is_idle and len(fleet.cluster.members) == 3 * shards

    found = eventually(state, f"{shards} shards", holds=is_done, deadline_s=240)
    note(f"{shards} shards; the directory is {found.signals['directory_fill']:.0%} full")
    return found


@pytest.mark.alone
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("short_timers")
def test_a_shard_is_added_for_a_full_directory_and_removed_afterwards(tmp_path):
    kept, burst = prompts(KEPT), prompts(BURST)
    flags = {"directory-max": str(LOCATIONS_MAX * ENTRY_BYTES)}

    with (
        new_fleet(tmp_path, hosts=2, node_flags=flags) as fleet,
        fleet.engines(0, 1, fingerprint=SMALL) as (writer, reader),
    ):
        for prompt in kept:
            store(writer, prompt)
        wait_for_remote_hits(reader, kept)
        arguments = [f"--tls-{name}={path}" for name, path in fleet.tls_files.items()]
        arguments += [f"--set={one}" for one in QUICK]
        with reading(writer, kept) as local_hits, ExitStack() as stack:
            with overflow(fleet, reader):
                assert all(fleet.member_counters("directory_dropped"))
            wait_for_remote_hits(reader, kept)  # by a refill alone
            with overflow(fleet, reader) as burst_reader:
                supervisor = stack.enter_context(Supervisor(fleet.cluster, arguments))
                resized_to(fleet, supervisor, 2)
                wait_for_remote_hits(reader, kept)
                wait_for_remote_hits(burst_reader, burst)
            state = resized_to(fleet, supervisor, 1)
            wait_for_remote_hits(reader, kept)
        note(f"{sum(local_hits)} of {len(local_hits)} local reads hit")
        assert set(local_hits) == {True}
        assert [one.action for one in state.decisions if one.action != "level"] == [
            "scale_out",
            "scale_in",
        ]
        assert state.signals["hosts"] == 2
        eventually(lambda: fleet.member_counters("directory_locations") == [len(kept) * BLOCKS] * 3)
        assert all(is_restored(reader, prompt) for prompt in kept)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    directory = tmp_path_factory.mktemp("fleet")
    with new_fleet(directory, zones=1, hosts=2, memory_bytes=16 * MIB) as running:
        yield running


def member_report(fleet):
    (report,) = fleet.admin(lambda admin: admin.load.collect(TIMEOUT_S)).nodes.values()
    return report


def test_a_host_follows_the_tuning_and_compacted_blocks_hit_on_all_hosts(fleet):
    drawn = [prompt_of(8, number) for number in range(22)]
    stored = [
        Prompt(one.tokens, (one.kv.view(np.uint16) & 255).view(one.kv.dtype)) for one in drawn
    ]
    with fleet.engines(0, 1) as (local, remote):
        for prompt in stored:
            store(local, prompt)
        fleet.admin(lambda admin: admin.tuning.set(Tuning(compact=True, eviction="lfu")))
        eventually(lambda: fleet.counter(0, "warm_saved_bytes"), deadline_s=60)
        assert fleet.counter(0, "eviction_policy_lfu")
        assert all(is_restored(client, one) for client in (local, remote) for one in stored)
    fleet.admin(lambda admin: admin.tuning.set(Tuning()))

    def hit_tokens():
        counters = [host.counters for host in member_report(fleet).hosts]
        return sorted((one.hit_tokens, one.remote_hit_tokens) for one in counters)

    tokens = sum(len(one.tokens) for one in stored)
    eventually(hit_tokens, holds=lambda found: found == [(tokens, 0), (tokens, tokens)])
    assert member_report(fleet).counters.directory_lookups >= len(stored)


def test_a_working_set_beyond_a_hosts_arena_is_advice_and_no_demand(fleet):
    cycled = [prompt_of(8, number) for number in range(48)]  # one and a half arenas
    with fleet.engines(0) as (client,):
        for prompt in cycled * 4:
            if len(holders(client, prompt)) < 8:
                store(client, prompt)
    advice = eventually(
        lambda: fleet.json("autoscale", "advise", "--window=1"),
        holds=lambda found: found["host_growth"] and found["host_growth"][0]["hit_gain"] > 0.5,
    )
    assert advice["host_growth"][0]["bytes_per_host"] == 32 * MIB
    assert (advice["recommended_shards"], advice["pin_fill"]) == (1, 0)


def test_a_member_reports_its_pins_by_slot(fleet):
    prompt = prompt_of(20, 0)
    with fleet.engines(0, policy=NamespacePolicy(locality="spread")) as (client,):
        store(client, prompt)
        client.pin(prompt.tokens)
        report = member_report(fleet)
    assert sorted(report.pinned_bytes.values()) == [4 * BLOCK_BYTES, 16 * BLOCK_BYTES]
    assert report.pinned_bytes_max > 16 * MIB, "its disk limits the pins, and not its arena"
