"""Which route a sequence of starts takes, against a stand-in for the cluster's admin calls."""

import contextlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvorum.client.engines.shared.keyed import keyed_fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.formats import choice as routes
from kvorum.core.errors import InvalidArgumentError, UnavailableError

TIER = replace(keyed_fingerprint("Gemma", "vllm rows"), weights_revision="w", rope="vllm 1.0 t")
DIRECT = replace(TIER, adapter="none", rope="vllm 1.0 d")
SMALL, LARGE = 64 << 20, 8 << 30


class FakeCluster:
    """Has one member, and one host node with all blocks.

    Attributes:
        blocks: by the fingerprint of each namespace.
    """

    def __init__(self):
        self.blocks = {}
        self.is_down = False
        self.member = SimpleNamespace(reachable=True, uptime_s=100.0, counters={})
        self.host = SimpleNamespace(problem="", silent_s=0.0, counters={})
        self.name_of = lambda fingerprint: fingerprint.rope

    async def namespaces(self, **_):
        if self.is_down:
            raise UnavailableError("no member responds")
        return [SimpleNamespace(name=self.name_of(kept), fingerprint=kept) for kept in self.blocks]

    async def status(self):
        self.member.namespaces = [
            SimpleNamespace(name=self.name_of(kept), blocks=0, hosts={"blocks": count})
            for kept, count in self.blocks.items()
        ]
        return [self.member]

    async def hosts(self):
        return [self.host]


@pytest.fixture
def cluster(monkeypatch):
    fake = FakeCluster()
    monkeypatch.setattr(ConnectorSettings, "open_admin", lambda *_: contextlib.nullcontext(fake))
    monkeypatch.setattr(releases, "version", lambda: "1.0")
    return fake


@pytest.fixture
def start(cluster, monkeypatch):
    """Return a function that starts an engine, stores `blocks`, and returns its fingerprint."""

    def start(shared=LARGE, *, blocks=1, window=512, is_widened=False, may_reuse=True, **options):
        monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=shared))
        layers = ["sliding_attention" if window else "full_attention", "full_attention"]
        config = SimpleNamespace(
            kv_transfer_config=SimpleNamespace(
                kv_connector_extra_config={"weights_revision": "w", **options}
            ),
            model_config=SimpleNamespace(
                architecture="Gemma",
                is_hybrid=False,
                is_prefix_caching_supported=may_reuse,
                get_sliding_window=lambda: window,
                hf_text_config=SimpleNamespace(layer_types=layers),
            ),
            scheduler_config=SimpleNamespace(disable_hybrid_kv_cache_manager=is_widened),
            cache_config=SimpleNamespace(enable_prefix_caching=True),
            parallel_config=SimpleNamespace(
                pipeline_parallel_size=1, nnodes_within_dp=1, distributed_executor_backend="uni"
            ),
            speculative_config=None,
        )
        used = TIER if routes.prepare(config) else routes.direct_fingerprint(config, DIRECT, "w")
        cluster.blocks[used] = cluster.blocks.get(used, 0) + blocks
        return used

    return start


@pytest.mark.parametrize("blocks", [0, 5])
@pytest.mark.parametrize("cause", [{"shared": SMALL}, {"is_widened": True}, {"may_reuse": False}])
def test_a_fallback_ends_with_its_cause(start, cause, blocks):
    fallback = start(blocks=blocks, **cause)
    assert fallback != TIER
    assert start() == TIER
    assert start(**cause) == fallback
    assert start() == TIER


def test_a_fallback_ends_also_if_the_cluster_was_down_at_its_start(start, cluster):
    cluster.is_down = True
    start(SMALL)
    cluster.is_down = False
    assert start() == TIER


def test_engines_on_the_direct_route_share_one_namespace(start):
    assert start(SMALL) == start(route="direct")


def test_a_model_without_windows_keeps_its_fingerprint(start):
    assert start(SMALL, window=None, is_widened=True) == DIRECT


@pytest.mark.parametrize("shared", [SMALL, LARGE])
def test_the_kv_of_an_earlier_release_stays_in_use(start, cluster, shared):
    cluster.blocks[DIRECT] = 5
    assert start(shared) == DIRECT


def test_engines_follow_one_whose_route_was_set(start):
    assert start(route="direct") == start() == DIRECT
    assert start(route="tier") == start() == TIER


def test_an_empty_namespace_decides_nothing(start, cluster):
    cluster.blocks = {DIRECT: 0}
    assert start() == TIER
    cluster.blocks = {DIRECT: 5, TIER: 0}
    assert start() == DIRECT


@pytest.mark.parametrize(
    ("node", "field", "value"),
    [
        ("member", "reachable", False),
        ("member", "uptime_s", 1.0),
        ("host", "silent_s", 60.0),
        ("host", "problem", "it has no lease"),
        ("host", "counters", {"cold_restoring": 1}),
    ],
)
def test_a_namespace_is_not_empty_while_a_node_may_have_more(start, cluster, node, field, value):
    cluster.blocks[DIRECT] = 0
    setattr(getattr(cluster, node), field, value)
    assert start() == DIRECT


def test_a_named_namespace_keeps_its_only_fingerprint(start, cluster, caplog):
    cluster.name_of = lambda _: "gemma"
    assert start(SMALL, blocks=0, namespace="gemma") == start(namespace="gemma") == DIRECT
    assert "name another or delete it" in caplog.messages[-1]


@pytest.mark.parametrize(
    ("cause", "remedy"),
    [
        ({"shared": SMALL}, "raise it"),
        ({"may_reuse": False}, "--enable-prefix-caching"),
        ({}, "set route to tier"),
    ],
)
def test_the_warning_names_the_remedy(start, cluster, caplog, cause, remedy):
    cluster.blocks[DIRECT] = 5
    start(**cause)
    (warning,) = caplog.messages
    assert remedy in warning


def options_of(**given):
    transfer = SimpleNamespace(kv_connector_extra_config=given)
    return routes.Options.of(SimpleNamespace(kv_transfer_config=transfer))


@pytest.mark.parametrize(
    ("given", "name", "expected"),
    [
        ({"route": " Tier"}, "route", "tier"),
        ({"canonical-layout": True}, "route", "tier"),
        ({"weights_revision": "V1\n"}, "weights_revision", "V1\n"),
        ({"weights_revision": 12}, "weights_revision", "12"),
        ({"compatible_release": "v0.31"}, "compatible_release", "0.31.0"),
        ({"cpu_bytes_to_use": "16GiB"}, "cpu_bytes_to_use", 16 << 30),
        ({"pin_ttl_max_s": "2h"}, "pin_ttl_max_s", 7200),
        ({"audit": "Report"}, "audit", "report"),
    ],
)
def test_options_are_parsed(given, name, expected):
    assert getattr(options_of(**given), name) == expected


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"route": "fast"}, "one of auto, direct, tier"),
        ({"route": "direct", "canonical_layout": True}, "with canonical_layout"),
        ({"compatible_release": 0.40}, "invalid vLLM release"),
        ({"rout": "tier"}, "did you mean route"),
        ({"endpoint": "a:1"}, "did you mean endpoints"),
    ],
)
def test_an_invalid_option_is_explained(given, message):
    with pytest.raises(InvalidArgumentError, match=message):
        options_of(**given)
