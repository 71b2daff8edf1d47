"""Transactions and commands on several keys are atomic, through the ports of all nodes at once."""

import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.integration.resp.support import MIB, Wire, administer, request
from tests.integration.support.settling import eventually
from tests.integration.support.usage import with_admin

KEYS = [f"key{number}" for number in range(9)]
MANY_KEYS = [f"key{number}" for number in range(140)]  # more than a batch


@pytest.fixture(scope="module")
def cluster(shared_nodes):
    """Like `shared_cluster`, but the databases are created only once."""

    async def delete_namespaces(admin):
        for namespace in await admin.namespaces():
            await admin.delete(namespace.name)

    yield shared_nodes
    with_admin(shared_nodes.endpoints, None, delete_namespaces)


@pytest.fixture
def wire(cluster):
    with Wire(cluster.resp_endpoints[0]) as made:
        assert made.call("FLUSHDB") == "OK"
        yield made


def on_every_node(cluster, work, rounds):
    """Return the results of `work(wire, a unique number)`, which runs on all nodes at once."""

    def run(member):
        with Wire(cluster.resp_endpoints[member]) as own:
            return [work(own, 3 * step + member) for step in range(rounds)]

    with ThreadPoolExecutor(3) as pool:
        return [result for results in pool.map(run, range(3)) for result in results]


def transact(wire, *commands):
    return wire.pipeline([("MULTI",), *commands, ("EXEC",)])[-1]


def mset(keys, value):
    return ("MSET", *(word for key in keys for word in (key, value)))


@pytest.mark.parametrize(
    ("keys", "size", "rounds"),
    [(KEYS[:1], 1, 15), (KEYS, 1, 6), (MANY_KEYS, 1, 1), (KEYS[:4], 200_000, 2)],
    ids=["one key", "several primaries", "several batches", "large values"],
)
def test_each_transaction_reads_all_writes_of_exactly_one_other(cluster, wire, keys, size, rounds):
    def swap(own, number):
        value = (b"%d" % number).ljust(size)
        reads, writes = [("GET", key) for key in keys], [("SET", key, value) for key in keys]
        (previous,) = set(transact(own, *reads, *writes)[: len(keys)])
        return int(previous)

    assert wire.call(*mset(keys, -1)) == "OK"
    seen = on_every_node(cluster, swap, rounds)
    assert sorted([*seen, int(wire.call("GET", keys[0]))]) == list(range(-1, 3 * rounds))


@pytest.mark.parametrize(("keys", "rounds"), [(KEYS, 6), (MANY_KEYS, 1)], ids=["few", "many"])
@pytest.mark.usefixtures("wire")
def test_commands_on_several_keys_see_and_change_all_or_none(cluster, keys, rounds):
    def work(own, number):
        order = keys if number % 2 else keys[::-1]
        assert own.call(*mset(order, number)) == "OK"
        assert len(set(own.call("MGET", *order))) == 1
        assert set(own.pipeline([("EXISTS", *order), ("DEL", *order)])) <= {0, len(keys)}

    on_every_node(cluster, work, rounds)


@pytest.mark.usefixtures("wire")
def test_single_commands_neither_see_nor_change_a_transaction_midway(cluster):
    def work(own, number):
        if number % 3:
            assert own.pipeline([("SET", "k", "single"), ("GET", "k")])[1] != b"midway"
        else:
            commands = [("SET", "k", "midway"), ("PING",), ("GET", "k"), ("DEL", "k")]
            assert transact(own, *commands) == ["OK", "PONG", b"midway", 1]

    on_every_node(cluster, work, 15)


@pytest.mark.usefixtures("wire")
def test_a_transaction_spans_databases_flushes_and_counts(cluster):
    def work(own, number):
        keys = [f"{number}/{key}" for key in KEYS]
        commands = [("FLUSHDB",), mset(keys, number), ("SELECT", 1), ("SET", "k", number)]
        commands += [("SELECT", 0), ("DBSIZE",), ("SELECT", 1), ("GET", "k"), ("SELECT", 0)]
        replies = transact(own, *commands)
        assert (replies[5], int(replies[7])) == (len(KEYS), number)

    on_every_node(cluster, work, 1)


def test_a_flush_waits_for_a_running_transaction(cluster, wire):
    assert wire.call(*mset(KEYS, 1)) == "OK"
    # The large reply is sent at once, which shows that the transaction runs.
    commands = [("ECHO", bytes(200_000)), *[("EXISTS", *KEYS), ("PING",)] * 60]
    with Wire(cluster.resp_endpoints[1]) as other:
        other.pipeline([("MULTI",), *commands])
        other.socket.sendall(request("EXEC"))
        other.socket.recv(1, socket.MSG_PEEK)
        assert wire.call("FLUSHDB") == "OK"
        assert set(other.reply()[1:]) == {len(KEYS), "PONG"}
    assert wire.call("EXISTS", *KEYS) == 0


def test_no_key_expires_within_a_transaction(wire):
    commands = [("SET", "k", "v", "PX", 1), *[("EXISTS", "k"), ("PING",)] * 30]
    assert set(transact(wire, *commands)) == {"OK", 1, "PONG"}
    eventually(lambda: wire.call("EXISTS", "k") == 0, "it expires afterwards")


def test_an_absolute_expiry_time_does_not_move_while_its_command_waits(wire):
    ends_ms = time.time_ns() // 1_000_000 + 1_000_000
    writes = [("SET", key, "v", "PXAT", ends_ms) for key in MANY_KEYS[:100]]
    assert wire.pipeline(writes) == ["OK"] * 100
    now_ms = time.time_ns() // 1_000_000
    assert wire.call("PTTL", MANY_KEYS[99]) <= ends_ms - now_ms


def test_a_transaction_is_completed_although_its_client_is_gone(cluster, wire):
    assert wire.call("SET", "large", bytes(MIB)) == "OK"
    commands = [("MULTI",), ("SET", "first", 1), *[("GET", "large")] * 200, ("SET", "last", 1)]
    with Wire(cluster.resp_endpoints[1]) as gone:
        gone.pipeline(commands)
        gone.socket.sendall(request("EXEC"))
        gone.socket.recv(1)
        gone.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert wire.call("MGET", "first", "last") == [b"1", b"1"]


def test_a_value_that_cannot_be_stored_stops_the_whole_command(cluster, wire):
    administer(cluster, lambda admin: admin.set_quota("default", MIB))
    try:
        eventually(lambda: wire.call("SET", "k", bytes(2 * MIB)) != "OK", "the quota applies")
        assert wire.call("MSET", "a", 1, "k", bytes(2 * MIB)).code == "OOM"
        assert transact(wire, ("SET", "a", 1), ("SET", "k", bytes(2 * MIB))).code == "OOM"
        assert wire.call("EXISTS", "a") == 0
    finally:
        administer(cluster, lambda admin: admin.set_quota("default", 0))


@pytest.mark.parametrize("invalid", [("NOSUCH",), ("GET",), ("AUTH", "x"), ("HELLO", 2, "AUTH")])
def test_a_command_that_cannot_be_queued_discards_the_transaction(wire, invalid):
    assert transact(wire, ("SET", "k", 1), invalid).code == "EXECABORT"
    assert wire.call("GET", "k") is None


def test_a_refused_exec_ends_the_transaction(wire):
    assert wire.pipeline([("MULTI",), ("SET", "k", 1), ("EXEC", "x")])[-1].code == "EXECABORT"
    assert wire.call("GET", "k") is None


def test_the_client_library_is_recorded(wire):
    assert wire.call("CLIENT", "SETINFO", "LIB-NAME", "mine") == "OK"
    assert wire.call("CLIENT", "SETINFO", "colour", "red").code == "ERR"
    assert b" lib-name=mine " in wire.call("CLIENT", "INFO")
