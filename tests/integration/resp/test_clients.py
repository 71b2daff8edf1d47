"""Redis clients on three zones with tenants: commands, isolation, limits and bad input."""

from __future__ import annotations

import random
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
import redis

from kvorum.node.member.resp.protocol import REQUEST_BYTES_MAX
from kvorum.placement.cluster_file import ClusterFile
from tests.integration.resp.support import (
    MIB,
    Error,
    Wire,
    administer,
    client,
    metric,
    request,
    resp_cluster,
)
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

TOKENS = {
    name: f"token-of-the-tenant-{name}" for name in ("red", "blue", "small", "leaving", "slow")
}
CONNECTIONS_MAX = 24


@pytest.fixture(scope="module")
def cluster():
    flags = {"resp-connections-max": str(CONNECTIONS_MAX)}
    with resp_cluster(memory_bytes=64 * MIB, tenants=TOKENS, node_flags=flags) as running:
        yield running


@contextmanager
def connect(cluster, tenant="red", member=0):
    with Wire(cluster.resp_endpoints[member]) as wire:
        assert wire.call("AUTH", TOKENS[tenant]) == "OK"
        yield wire


@pytest.fixture
def wire(cluster):
    with connect(cluster) as made:
        assert made.call("FLUSHDB") == "OK"
        yield made


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.usefixtures("wire")
def test_redis_py_reads_on_every_node_what_it_wrote_on_another(cluster, protocol):
    options = {"password": TOKENS["red"], "protocol": protocol, "client_name": "test"}
    with ExitStack() as stack:
        a, b, c = (stack.enter_context(client(one, **options)) for one in cluster.resp_endpoints)
        values = {bytes([n, 0, 13, 10]): bytes([n]) * n for n in range(30)}
        assert a.ping()
        assert a.mset(values)
        assert b.mget([*values, "absent"]) == [*values.values(), None]
        assert (c.dbsize(), sorted(c.scan_iter(count=3))) == (30, sorted(values))
        assert (a.set("lock", 1, nx=True, ex=10_000), b.set("lock", 2, nx=True)) == (True, None)
        assert 9_000 < c.ttl("lock") <= 10_000
        assert b.pipeline().get("lock").delete("lock").exists("lock").execute() == [b"1", 1, 0]
        assert (c.info()["kvorum_zone"], c.client_getname()) in (("c", "test"), ("c", b"test"))
        assert c.command()["mset"]["step_count"] == 2
        with pytest.raises(redis.ResponseError, match="unknown command 'LPUSH'"):
            a.lpush("list", 1)


def test_an_expired_key_is_absent_for_every_command(wire):
    assert wire.pipeline([("SET", "k", "v", "PX", 20), ("SET", "stays", "v")]) == ["OK", "OK"]
    eventually(lambda: wire.call("GET", "k") is None, "the key expires")
    commands = [("EXISTS", "k"), ("TTL", "k"), ("DBSIZE",), ("SET", "k", "v", "XX")]
    assert wire.pipeline(commands) == [0, -2, 1, None]
    assert wire.scan() == [b"stays"]


def test_one_of_many_concurrent_conditional_writes_wins(cluster, wire):
    def claim(number):
        with connect(cluster, member=number % 3) as own:
            return own.pipeline([("SETNX", f"lock{n}", number) for n in range(40)])

    with ThreadPoolExecutor(6) as pool:
        outcomes = list(zip(*pool.map(claim, range(6)), strict=True))
    assert [sum(one) for one in outcomes] == [1] * 40
    winners = wire.call("MGET", *(f"lock{n}" for n in range(40)))
    assert list(map(int, winners)) == [one.index(1) for one in outcomes]


def test_a_pipeline_of_large_values_keeps_its_order_although_the_client_reads_last(wire):
    values = [random.Random(n).randbytes(3 * MIB + n) for n in range(6)]
    commands, expected = [], []
    for number, value in enumerate(values):
        key = f"k{number % 3}"
        commands += [("SET", key, value), ("GET", key), ("SET", key, "small"), ("GET", key)]
        expected += ["OK", value, "OK", b"small"]
    assert wire.pipeline(commands) == expected


def test_a_large_read_never_returns_the_older_copy_of_a_replica(cluster, wire):
    for number in range(24):
        value, key = bytes([number]) * 300_000, f"k{number % 6}"
        assert wire.pipeline([("SET", key, value), ("GET", key)]) == ["OK", value]
    assert metric(cluster, 'kvorum_resp_reads_total result="hit"') >= 24
    assert metric(cluster, 'kvorum_resp_commands_total command="set"') >= 24


def test_scan_pages_through_many_keys_on_changing_nodes(cluster, wire):
    keys = [b"key%d" % n for n in range(1_800)]
    assert wire.call("MSET", *(word for key in keys for word in (key, b""))) == "OK"
    with connect(cluster, member=1) as other:
        cursor, found, wires = b"0", [], [wire, other]
        while cursor != b"0" or not found:
            cursor, page = wires[0].call("SCAN", cursor)
            found += page
            wires.reverse()
        assert (sorted(found), other.call("DBSIZE")) == (sorted(keys), len(keys))


def test_tenants_and_databases_share_nothing(cluster, wire):
    with connect(cluster, "blue", member=1) as blue:
        assert wire.call("SET", "k", "red") == "OK"
        assert (blue.call("GET", "k"), blue.call("DBSIZE"), blue.scan()) == (None, 0, [])
        assert blue.pipeline([("SET", "k", "blue"), ("FLUSHALL",)]) == ["OK", "OK"]
    commands = [("SELECT", 1), ("GET", "k"), ("FLUSHDB",), ("SELECT", 0), ("GET", "k")]
    assert wire.pipeline(commands) == ["OK", None, "OK", "OK", b"red"]
    assert wire.pipeline([("GET", "k"), ("AUTH", TOKENS["blue"]), ("GET", "k")]) == [
        b"red",
        "OK",
        None,
    ]


def test_only_a_tenants_token_authenticates(cluster):
    file = ClusterFile.parse(cluster.cluster_file.read_text())
    with Wire(cluster.resp_endpoints[0]) as wire:
        for words in (
            ["wrong"],
            [b"\xff"],
            [file.admin_token],
            [file.peer_token],
            ["blue", TOKENS["red"]],
        ):
            assert wire.call("AUTH", *words).code == "WRONGPASS"
        for words in (["GET", "k"], ["PING"], ["INFO"], ["HELLO", 3], ["FLUSHALL"]):
            assert wire.call(*words).code == "NOAUTH"
        assert wire.call("HELLO", 3, "AUTH", "red", TOKENS["red"])[b"proto"] == 3
        assert wire.call("GET", "absent") is ...


def test_a_revoked_token_stops_working_on_an_open_connection(cluster):
    with connect(cluster, "leaving") as wire:
        assert wire.call("SET", "k", "v") == "OK"
        change = administer(cluster, lambda admin: admin.credentials.rotate("leaving", overlap_s=0))
        eventually(
            lambda: wire.call("GET", "k") == Error("NOAUTH Authentication required."), "NOAUTH"
        )
        assert wire.call("AUTH", TOKENS["leaving"]).code == "WRONGPASS"
        assert wire.pipeline([("AUTH", change.token), ("GET", "k")]) == ["OK", b"v"]


@pytest.mark.smoke
def test_a_revoked_token_ends_a_pipeline_in_progress(cluster):
    value, count = bytes(8 * MIB), 40  # far more than the unsent replies of a connection
    with connect(cluster, "slow") as wire, connect(cluster, "slow") as other:
        assert wire.call("SET", "k", value) == "OK"
        wire.socket.sendall(request("GET", "k") * count)
        assert wire.reply() == value
        administer(cluster, lambda admin: admin.credentials.rotate("slow", overlap_s=0))
        eventually(lambda: isinstance(other.call("PING"), Error), "NOAUTH")
        with pytest.raises((ConnectionError, AssertionError)):  # the end may cut a reply
            [wire.reply() for _ in range(count - 1)]


def test_a_quota_evicts_the_tenants_own_keys_and_refuses_what_cannot_fit(cluster, wire):
    eventually(
        lambda: not administer(cluster, lambda one: one.set_quota("small", MIB)), "the quota"
    )
    assert wire.call("SET", "k", "red") == "OK"
    with connect(cluster, "small") as small:
        assert small.call("SET", "k", bytes(2 * MIB)).code == "OOM"
        assert small.pipeline([("SET", n, bytes(100_000)) for n in range(90)]) == ["OK"] * 90
        assert 0 < small.call("DBSIZE") <= 30
    assert wire.call("GET", "k") == b"red"


def test_oversize_requests_are_refused_and_the_connection_stays_usable(wire):
    assert wire.call("SET", "k", "old") == "OK"
    assert "request is too large" in wire.call("SET", "k", bytes(REQUEST_BYTES_MAX)).text
    assert "part_max" in wire.call("SET", "k", bytes(16 * MIB)).text
    assert "key is too long" in wire.call("MSET", "k", "new", bytes(4097), "v").text
    assert "part_max" in wire.call("MSET", "k", "new", "large", bytes(16 * MIB)).text
    assert wire.call("GET", "k") == b"old"


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (b"*1\r\n$99999999999\r\n", "invalid bulk length"),
        (b"*x\r\n", "invalid multibulk length"),
        (b"*1\r\n+PING\r\n", "expected '$', got '+'"),
        (b'GET "k\r\n', "unbalanced quotes in request"),
        (b"x" * 200_000, "too big inline request"),
        (b"*11\r\n", "unauthenticated multibulk length"),
        (b"*1\r\n$16385\r\n", "unauthenticated bulk length"),
    ],
    ids=lambda one: one if isinstance(one, str) else "",
)
def test_a_malformed_frame_gets_an_error_after_the_earlier_replies(cluster, sent, reason):
    with Wire(cluster.resp_endpoints[0]) as wire:
        wire.socket.sendall(b"PING\r\n" + sent)
        assert wire.reply().code == "NOAUTH"
        assert wire.reply() == Error(f"ERR Protocol error: {reason}")
        assert wire.is_closed()


def test_inline_commands_work_and_http_requests_do_not(wire):
    wire.socket.sendall(b'\r\nset k "a b\\x00"\nGET k\r\nPOST / HTTP/1.1\r\nDEL k\r\n')
    assert [wire.reply(), wire.reply(), wire.reply().code] == ["OK", b"a b\0", "ERR"]
    assert wire.is_closed()


def test_a_client_that_has_finished_sending_gets_all_replies(wire):
    wire.socket.sendall(request("SET", "k", bytes(8 * MIB)) + request("GET", "k"))
    wire.socket.shutdown(socket.SHUT_WR)
    assert (wire.reply(), wire.reply(), wire.is_closed()) == ("OK", bytes(8 * MIB), True)


def test_abandoned_requests_and_replies_release_their_memory(cluster, wire):
    """Together they are more than each of the node's budgets."""
    assert wire.call("SET", "k", bytes(12 * MIB)) == "OK"
    for _ in range(4):
        with connect(cluster) as gone:
            gone.socket.sendall(
                request("GET", "k") * 6 + b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$60000000\r\n"
            )
            gone.socket.recv(1)
        with connect(cluster) as gone:
            gone.socket.sendall(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$60000000\r\n")
    assert wire.pipeline([("GET", "k"), ("SET", "k", bytes(12 * MIB))]) == [bytes(12 * MIB), "OK"]


def test_the_connection_limit_closes_unauthenticated_connections_first(cluster):
    eventually(lambda: metric(cluster, "kvorum_resp_connections ", 2) == 0, "no connection")
    with ExitStack() as stack:
        idle = stack.enter_context(Wire(cluster.resp_endpoints[2]))
        wires = [stack.enter_context(connect(cluster, member=2)) for _ in range(CONNECTIONS_MAX)]
        assert idle.is_closed()
        with Wire(cluster.resp_endpoints[2]) as refused:
            assert refused.reply() == Error("ERR max number of clients reached")
        assert {one.call("PING") for one in wires} == {"PONG"}
    assert metric(cluster, "kvorum_resp_refused_connections_total", 2) == 1
