"""The connectors' options for a namespace's policy, on new and on existing namespaces."""

from contextlib import closing

import pytest

from kvorum.cli.main import run
from kvorum.client import NamespacePolicy
from kvorum.client.engines.shared.keyed import PIECE_BYTES, KeyedStore, Value, keyed_fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.core.errors import InvalidArgumentError, NamespaceConflictError
from tests.integration.localities.test_placement import policy_of
from tests.integration.support.values import TENSORS

KEYED = keyed_fingerprint("model", "pages")
ADAPTIVE = {"ttl_s": 3600, "idle_ttl_s": 0.0005, "adaptive_ttl": True, "codec": "lossless"}


@pytest.fixture
def connect(cluster, caplog):
    """Return a function that connects to the namespace "n" twice, and returns the warnings."""

    def connect(fingerprint=KEYED, **options):
        caplog.clear()
        given = {"endpoints": cluster.endpoints, "namespace": "n"} | options
        with closing(ConnectorSettings.parse(given).open_client(fingerprint)) as client:
            operations = client.core.operations
            client.run(operations._refresher._bootstrap.find(operations.meta))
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
        ({}, {"ttl_s": "1m"}, "ttl_s is 60 s, but the namespace has none"),
        ({"ttl_s": 60}, {"ttl_s": 0}, "ttl_s is none, but the namespace has 60 s"),
        ({}, {"idle_ttl_s": 60}, "idle_ttl_s is 60 s"),
        (ADAPTIVE, {"adaptive_ttl": False}, "adaptive_ttl is false, but the namespace has true"),
        ({}, {"codec": "lossless"}, "codec is lossless, but the namespace has raw"),
        ({}, {"locality": "spread"}, "locality is spread, but the namespace has host"),
        ({}, {"prefer_latency": True}, "prefer_latency is true"),
        ({"locality": "spread"}, {"locality": "spread", "replicas": 1}, "replicas is 1"),
    ],
)
def test_a_contradicted_option_warns_once_and_changes_nothing(
    connect, cluster, existing, given, text
):
    connect(**existing)
    before = policy_of(cluster, "n")
    (warning,) = connect(**given)
    assert text in warning
    assert policy_of(cluster, "n") == before


def test_a_codec_for_8_bit_kv_warns(connect):
    (warning,) = connect(codec="lossless", element_type="uint8")
    assert "do not compress KV of 8 bits" in warning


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
