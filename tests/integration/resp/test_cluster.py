"""Two shards in three zones: agreement with Redis, its tools, real sizes, and failures."""

from __future__ import annotations

import csv
import os
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from kvorum.client.admin.api import AsyncAdmin
from tests.integration.resp import differential
from tests.integration.resp.support import (
    MIB,
    Wire,
    administer,
    client,
    in_ci,
    needs_redis,
    redis_server,
    request,
    resp_cluster,
    tool,
    wait_ready,
)
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

KEYS = [b"key%d" % number for number in range(60)]


@pytest.fixture(scope="module")
def running():
    with resp_cluster(shards=2, memory_bytes=160 * MIB) as made:
        yield made


@pytest.fixture
def cluster(running):
    with Wire(running.resp_endpoints[0]) as wire:
        assert wire.call("FLUSHALL") == "OK"
    return running


@needs_redis
@in_ci
def test_random_commands_get_the_same_replies_as_from_redis(cluster):
    seed = int(os.environ.get("KVORUM_SEED", "17"))
    with redis_server() as reference:
        assert differential.compare(reference, cluster.resp_endpoints, seed, rounds=300) > 1_000


@needs_redis
@in_ci
def test_redis_cli_works(cluster):
    first, *_, last = cluster.resp_endpoints
    piped = b"".join(request("SET", key, key) for key in KEYS)
    assert "errors: 0, replies: 60" in tool("redis-cli", first, "--pipe", stdin=piped)
    found = tool("redis-cli", last, "--scan", "--pattern", "key?").split()
    assert sorted(found) == [f"key{number}" for number in range(10)]
    assert tool("redis-cli", last, "-3", "get", "key7") == "key7\n"
    assert tool("redis-cli", last, "-n", 2, stdin=b"set a b\nget a\ndbsize\n") == "OK\nb\n1\n"
    assert "60 strings with" in tool("redis-cli", first, "--bigkeys")


@needs_redis
@pytest.mark.parametrize("flags", [("-c", 10), ("-c", 4, "-P", 16, "-3")])
@pytest.mark.release
def test_redis_benchmark_runs_without_errors(cluster, flags):
    arguments = ("-t", "ping,set,get,mset", "-n", 128, "-r", 50, "--csv", *flags)
    rows = csv.DictReader(
        tool("redis-benchmark", cluster.resp_endpoints[1], *arguments).splitlines()
    )
    assert [row["test"].split()[0] for row in rows] == [
        "PING_INLINE",
        "PING_MBULK",
        "SET",
        "GET",
        "MSET",
    ]


@pytest.mark.alone
@pytest.mark.release
def test_parallel_writers_of_more_than_fits_are_never_refused_or_misread(cluster):
    """Twice the arenas' capacity for two copies, in the value sizes of LMCache."""
    noise = random.Random(0).randbytes(32 * MIB)

    def work(number):
        hits, endpoint = 0, cluster.resp_endpoints[number]
        with Wire(endpoint) as wire:
            for step, size in enumerate([32 * MIB, *[6_000_000] * 3] * 3):
                key = f"{number}/{step}".encode()
                value = key + noise[len(key) : size]
                assert wire.call("SET", key, value) == "OK"
                found, length = wire.pipeline([("GET", key), ("STRLEN", key)])
                assert found in (value, None)
                assert length in (size, 0)
                hits += found is not None
        return hits

    with ThreadPoolExecutor(6) as pool:
        assert sum(pool.map(work, range(6))) > 36
    with client(cluster.resp_endpoints[0]) as one:
        assert 0 < one.dbsize() < 72


def test_set_returns_each_old_value_once_at_any_size_and_node(cluster):
    values = [os.urandom(size) for size in (3 * MIB, 0, 5 * MIB, 10, 200_000)]
    for endpoint in cluster.resp_endpoints:
        with Wire(endpoint) as wire:
            swaps = [("SET", "key", value, "GET") for value in values]
            replies = wire.pipeline([*swaps, ("SET", "key", "x", "NX", "GET"), ("DEL", "key")])
            assert replies == [None, *values, 1]


def write_and_check(wire, value):
    """Write all keys, and read each one directly after its write."""
    commands = [words for key in KEYS for words in (("SET", key, value), ("GET", key))]
    assert wire.pipeline(commands) == ["OK", value] * len(KEYS)


def check_all(wire, value):
    assert wire.call("MGET", *KEYS) == [value] * len(KEYS)
    assert (wire.call("DBSIZE"), wire.scan()) == (len(KEYS), sorted(KEYS))


def wait_replicated(cluster):
    def backlog():
        statuses = administer(cluster, AsyncAdmin.status)
        return sum(peer.lag_entries for status in statuses for peer in status.peers)

    eventually(backlog, "replication has caught up", holds=lambda entries: entries == 0)


def test_a_graceful_restart_hides_no_write(cluster):
    with Wire(cluster.resp_endpoints[0]) as wire, ThreadPoolExecutor(1) as pool:
        write_and_check(wire, b"0")
        restart = pool.submit(lambda: (cluster.restart("kvorum-c-1"), wait_ready(cluster)))
        number = 0
        while not restart.done():
            assert wire.call("MGET", *KEYS) == [b"%d" % number] * len(KEYS)
            number += 1
            write_and_check(wire, b"%d" % number)
        restart.result()
        check_all(wire, b"%d" % number)


def swap_all(wire, value):
    """Write all keys in one transaction, and return their one previous value."""
    commands = [("MULTI",), ("MGET", *KEYS), *(("SET", key, value) for key in KEYS), ("EXEC",)]
    previous, *written = wire.pipeline(commands)[-1]
    assert written == ["OK"] * len(KEYS)
    (found,) = set(previous)
    return found


def test_a_graceful_restart_fails_and_splits_no_transaction(cluster):
    """Also the node that restarts has a client, which loses its connection."""

    def swap_until_closed():
        with suppress(ConnectionError), Wire(cluster.resp_endpoints[0]) as wire:
            while not restart.done():
                swap_all(wire, b"restarting")

    with Wire(cluster.resp_endpoints[3]) as wire, ThreadPoolExecutor(2) as pool:
        swap_all(wire, b"before")
        name = cluster.members[0].name
        restart = pool.submit(lambda: (cluster.restart(name), wait_ready(cluster)))
        other = pool.submit(swap_until_closed)
        while not other.done():
            swap_all(wire, b"staying")
        other.result()
        restart.result()
        assert swap_all(wire, b"after") in (b"restarting", b"staying")


@in_ci
def test_the_locks_of_a_hung_node_are_released(cluster):
    """Its transaction waits for a client that does not receive."""
    with Wire(cluster.resp_endpoints[0]) as wire, Wire(cluster.resp_endpoints[3]) as slow:
        assert wire.call("SET", "large", bytes(4 * MIB)) == "OK"
        slow.socket.sendall(request("MGET", *["large"] * 200, *KEYS))
        slow.socket.recv(1)
        cluster.pause(cluster.members[3].name)
        try:
            write_and_check(wire, b"during")
        finally:
            cluster.resume(cluster.members[3].name)
    wait_ready(cluster)
    wait_replicated(cluster)


def test_keys_are_served_while_their_slots_migrate(cluster):
    def is_moving():
        return not administer(cluster, lambda admin: admin.shards.moves()).is_over

    with Wire(cluster.resp_endpoints[0]) as wire:
        write_and_check(wire, b"before")
        assert administer(cluster, lambda admin: admin.shards.rebalance(weights={0: 9, 1: 7}))
        while is_moving():
            assert wire.call("MGET", *KEYS) == [b"before"] * len(KEYS)
        check_all(wire, b"before")


@in_ci
def test_a_hung_node_only_delays_commands(cluster):
    with Wire(cluster.resp_endpoints[0]) as wire:
        write_and_check(wire, b"before")
        wait_replicated(cluster)
        cluster.pause("kvorum-b-1")
        try:
            check_all(wire, b"before")
            write_and_check(wire, b"during")
        finally:
            cluster.resume("kvorum-b-1")
        wait_ready(cluster)
        wait_replicated(cluster)
        check_all(wire, b"during")


@in_ci
def test_every_key_is_served_with_a_zone_dead(cluster):
    """The last test of this module: the zone stays dead."""
    with Wire(cluster.resp_endpoints[2]) as wire, Wire(cluster.resp_endpoints[5]) as other:
        write_and_check(wire, b"before")
        assert wire.call("EXPIRE", KEYS[0], 10_000) == 1
        wait_replicated(cluster)
        cluster.kill_zone("a")
        check_all(wire, b"before")
        check_all(other, b"before")
        assert 9_000 < other.call("TTL", KEYS[0]) <= 10_000
        assert other.pipeline([("SETNX", key, "x") for key in KEYS]) == [0] * len(KEYS)
        write_and_check(wire, b"after")
        check_all(other, b"after")
        assert other.call("DEL", *KEYS[:20]) == 20
        assert wire.call("EXISTS", *KEYS) == 40
        eventually(lambda: wire.call("FLUSHDB") == "OK", "the control group has a leader")
        assert other.call("DBSIZE") == 0
