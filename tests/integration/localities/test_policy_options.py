"""The policy that a connector or a client states, on new and on existing namespaces."""

import pickle
import shlex
from contextlib import closing
from dataclasses import replace

import pytest

from kvorum.cli.main import run
from kvorum.client import Client, NamedValues, NamespacePolicy
from kvorum.client.engines.shared.keyed import PIECE_BYTES, KeyedStore, Value, keyed_fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.prompts import ImageFeatures, PromptStore
from kvorum.core.errors import InvalidArgumentError, NamespaceConflictError
from tests.integration.localities.test_placement import policy_of
from tests.integration.support.values import TENSORS

KEYED = keyed_fingerprint("model", "pages")
ADAPTIVE = {"ttl_s": 3600, "idle_ttl_s": 0.0005, "adaptive_ttl": True, "codec": "lossless"}


def refresh(client):
    operations = client.core.operations
    client.run(operations._refresher._bootstrap.find(operations.meta))


@pytest.fixture
def kvorum(cluster):
    """Return a function that runs a command line, which must succeed."""

    def kvorum(line):
        words = shlex.split(line.removeprefix("kvorum "))
        assert run([*words, "--endpoint", cluster.endpoints[0]]) == 0

    return kvorum


@pytest.fixture
def client_of(cluster):
    return lambda policy=None: Client(
        cluster.endpoints, namespace="n", fingerprint=KEYED, policy=policy
    )


@pytest.fixture
def connect(cluster, caplog):
    """Return a function that connects to the namespace "n" twice, and returns the warnings."""

    def connect(fingerprint=KEYED, **options):
        caplog.clear()
        given = {"endpoints": cluster.endpoints, "namespace": "n"} | options
        with closing(ConnectorSettings.parse(given).open_client(fingerprint)) as client:
            refresh(client)
        return [record.message for record in caplog.records if record.levelname == "WARNING"]

    return connect


def test_the_options_create_the_namespace_and_then_agree_with_it(connect, cluster):
    assert connect(**ADAPTIVE) == connect(**ADAPTIVE) == []
    expected = ADAPTIVE | {"idle_ttl_s": 0.001, "locality": "host", "replicas": 2}
    assert policy_of(cluster, "n") == NamespacePolicy(**expected, host_lease_s=10)


def test_options_that_are_not_given_or_leave_the_choice_do_not_warn(connect):
    connect(**ADAPTIVE, prefer_latency=True)
    assert connect() == connect(locality="auto", replicas=0) == connect(replicas=1) == []


@pytest.mark.parametrize(
    ("existing", "given", "text"),
    [
        ({}, {"ttl_s": "1m"}, "ttl_s 0, not 60s"),
        (ADAPTIVE, {"ttl_s": 0}, "ttl_s 3600s, not 0"),
        ({}, ADAPTIVE, "idle_ttl_s 0, not 0.001s"),
        (ADAPTIVE, {"adaptive_ttl": False}, "adaptive_ttl true, not false"),
        ({}, {"codec": "lossless"}, "codec raw, not lossless"),
        ({}, {"locality": "writer"}, "locality host, not writer"),
        ({}, {"locality": "local", "prefer_latency": True}, "prefer_latency false, not true"),
        ({}, {"replicas": 3}, "replicas 2, not 3"),
        ({"locality": "local"}, {"replicas": 2}, "replicas 1, not 2"),
        ({"replicas": 3}, {"locality": "spread", "replicas": 3}, "locality host, not spread"),
    ],
)
def test_a_contradicted_option_stops_the_start_until_its_command_has_run(
    connect, cluster, kvorum, existing, given, text
):
    connect(**existing)
    before = policy_of(cluster, "n")
    with pytest.raises(NamespaceConflictError, match=text) as raised:
        connect(**given)
    assert policy_of(cluster, "n") == before
    kvorum(raised.value.hint.partition(": ")[2])
    assert not [warning for warning in connect(**given) if "exists with" in warning]


@pytest.mark.parametrize(
    ("options", "flags"),
    [
        ({"codec": "lossless"}, "--codec raw"),
        ({"locality": "spread"}, "--locality host"),
        ({"prefer_latency": True}, "--prefer-cost"),
        ({"locality": "spread", "replicas": 2}, "--replicas 3"),
    ],
)
def test_an_update_that_affects_only_speed_stops_no_start(connect, kvorum, options, flags):
    connect(**options)
    kvorum(f"namespace update n {flags}")
    (warning,) = connect(**options)
    assert "following the namespace's policy" in warning


def test_another_ttl_stops_the_next_start_but_no_running_client(client_of, kvorum):
    policy = NamespacePolicy(ttl_s=60)
    with client_of(policy) as running:
        running.connect()
        kvorum("namespace update n --ttl 1h")
        refresh(running)
        assert NamedValues(running).put("name", b"value").applied
        with pytest.raises(NamespaceConflictError, match="--ttl 60s"), client_of(policy) as later:
            later.connect()


def test_a_client_writes_nothing_under_another_policy_and_waits_for_its_own(client_of, kvorum):
    """It does not call `connect`, like an engine that has started during an outage."""
    with client_of() as first:
        first.connect()
    with closing(client_of(NamespacePolicy(ttl_s=60))) as client:
        with pytest.raises(NamespaceConflictError):
            NamedValues(client).put("name", b"value")
        kvorum("namespace update n --ttl 60")
        refresh(client)


def test_a_running_client_refuses_a_namespace_that_returns_without_its_ttl(client_of, kvorum):
    with client_of(NamespacePolicy(ttl_s=60)) as running:
        running.connect()
        kvorum("namespace delete n --yes")
        with client_of() as other:
            other.connect()
        with pytest.raises(NamespaceConflictError, match="ttl_s 0, not 60s"):
            refresh(running)


@pytest.mark.parametrize(
    "stated", [{"tier": "strong"}, {"quota_bytes": 1 << 20}, {"ttl_s": 0}, {"host_lease_s": 60}]
)
def test_entering_a_client_compares_each_argument_of_its_policy(client_of, stated):
    with client_of(NamespacePolicy(locality="host", ttl_s=60)) as first:
        first.connect()
    with pytest.raises(NamespaceConflictError, match=f"with {min(stated)} "):
        client_of(NamespacePolicy(**stated)).__enter__()


def test_a_default_of_a_policy_is_not_compared(client_of, kvorum):
    policy = NamespacePolicy(tier="strong")
    with client_of(policy) as first:
        first.connect()
    kvorum("namespace update n --ttl 1h --quota 1Gi")
    for equal in (policy, replace(policy), pickle.loads(pickle.dumps(policy)), None):  # noqa: S301
        with client_of(equal) as client:
            client.connect()
    assert pickle.loads(pickle.dumps(NamespacePolicy(ttl_s=0))).stated == {"ttl_s"}  # noqa: S301


def test_the_prompt_layer_compares_only_a_quota_that_the_user_gives(cluster):
    def connect(**options):
        with PromptStore(cluster.endpoints) as store:
            ImageFeatures(store, "encoder", **options)
            store.connect()

    connect(quota_bytes=1 << 20)
    connect()
    with pytest.raises(NamespaceConflictError, match=r"update prompts\.images --quota 2097152"):
        connect(quota_bytes=2 << 20)


def test_a_codec_for_8_bit_kv_is_refused(connect):
    with pytest.raises(InvalidArgumentError, match="KV of 8 bits"):
        connect(codec="lossless", element_type="uint8")


def test_an_option_that_a_connector_does_not_use_is_refused():
    assert not ConnectorSettings.parse({"break-even": False}, unused=["break_even"]).break_even
    with pytest.raises(InvalidArgumentError, match="no effect"):
        ConnectorSettings.parse({"break-even": True}, unused=["break_even"])


def test_the_strong_tier_warns_unless_its_size_has_a_limit(connect):
    (warning,) = connect(tier="strong")
    assert "has no TTL or quota" in warning
    assert connect() == [warning]
    assert connect(tier="strong", namespace="limited", ttl_s="1h") == []


@pytest.mark.parametrize(("existing", "given"), [("eventual", "strong"), ("strong", "eventual")])
def test_a_named_namespace_of_another_tier_is_refused(connect, existing, given):
    connect(tier=existing, ttl_s=60)
    with pytest.raises(NamespaceConflictError, match=f"exists with tier {existing}"):
        connect(tier=given)
    assert connect() == []


def test_the_strong_tier_takes_a_codec_only_for_tensors(connect):
    with pytest.raises(InvalidArgumentError, match="does not compress"):
        connect(tier="strong", codec="lossless")
    assert connect(TENSORS, tier="strong", codec="lossless", ttl_s=60) == []


def test_an_update_refuses_a_lossy_codec_and_a_useless_one(connect, cluster, capsys):
    connect(tier="strong")
    update = ["namespace", "update", "n", "--endpoint", cluster.endpoints[0], "--codec"]
    assert run([*update, "fp8"]) != 0
    assert "--kv-cache-dtype fp8" in " ".join(capsys.readouterr().err.split())
    assert run([*update, "lossless"]) != 0
    assert "does not compress" in capsys.readouterr().err


@pytest.mark.parametrize("size", [100, pytest.param(PIECE_BYTES + 1, marks=pytest.mark.slow)])
def test_keyed_values_are_replaced_deleted_and_cleared_on_the_strong_tier(cluster, size):
    settings = ConnectorSettings(endpoints=cluster.endpoints, tier="strong")
    keys, target = [b"a", b"b", b"c"], bytearray(size)
    with closing(KeyedStore(settings, KEYED, 64)) as store:
        for fill in (b"1", b"2"):
            assert all(store.put([Value(key, [memoryview(fill * size)]) for key in keys[:2]]))
            assert store.get([Value(key, [memoryview(target)]) for key in keys[1:]]) == [
                True,
                False,
            ]
            assert target == fill * size
        assert store.delete([b"a"])
        assert store.exists(keys) == [False, True, False]
        store.clear()
        assert not any(store.exists(keys))
        assert store.client.core.operations.meta.strong
