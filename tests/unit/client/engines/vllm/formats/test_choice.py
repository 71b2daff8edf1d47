"""Which format a sequence of starts takes, against a stand-in for the cluster's admin calls."""

import contextlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvorum.client.engines.shared.keyed import keyed_fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.formats import choice
from kvorum.core.errors import UnavailableError

ROWS = replace(keyed_fingerprint("Gemma", "vllm rows"), weights_revision="w", rope="vllm 1.0 t")
BLOCKS = replace(ROWS, adapter="none", rope="vllm 1.0 d")
FALLBACK = replace(BLOCKS, rope="vllm 1.0 d fallback")
"""Of an engine of 0.7.0 or 0.8.0 that had too little shared memory for rows."""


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
def start(cluster):
    """Return a function that starts an engine, stores `blocks`, and returns its fingerprint."""

    def start(*, blocks=1, window=512, is_widened=False, **options):
        layers = ["sliding_attention" if window else "full_attention", "full_attention"]
        config = SimpleNamespace(
            kv_transfer_config=SimpleNamespace(
                kv_connector_extra_config={"weights_revision": "w", **options}
            ),
            model_config=SimpleNamespace(
                architecture="Gemma",
                is_hybrid=False,
                is_prefix_caching_supported=True,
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
        used = ROWS if choice.prepare(config) else choice.block_fingerprint(config, BLOCKS, "w")
        cluster.blocks[used] = cluster.blocks.get(used, 0) + blocks
        return used

    return start


def test_a_model_with_windows_stores_rows_even_if_the_cluster_is_down(start, cluster):
    cluster.is_down = True
    assert start() == ROWS


def test_a_model_without_windows_keeps_its_fingerprint(start):
    assert start(window=None) == start(window=None, is_widened=True) == BLOCKS


@pytest.mark.parametrize("earlier", [BLOCKS, FALLBACK])
def test_the_kv_of_an_earlier_release_stays_in_use(start, cluster, caplog, earlier):
    cluster.blocks[earlier] = 5
    assert start() == earlier
    (warning,) = caplog.messages
    assert "set format to rows" in warning


def test_engines_follow_one_whose_format_was_set(start):
    assert start(format="blocks") == start() == BLOCKS
    assert start(format="rows") == start() == ROWS


def test_an_empty_namespace_decides_nothing(start, cluster):
    cluster.blocks = {BLOCKS: 0}
    assert start() == ROWS
    cluster.blocks = {BLOCKS: 5, ROWS: 0}
    assert start() == BLOCKS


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
    cluster.blocks[BLOCKS] = 0
    setattr(getattr(cluster, node), field, value)
    assert start() == BLOCKS


def test_a_named_namespace_keeps_its_only_fingerprint(start, cluster, caplog):
    cluster.name_of = lambda _: "gemma"
    assert start(format="blocks", blocks=0, namespace="gemma") == BLOCKS
    assert start(namespace="gemma") == BLOCKS
    assert "name another or delete it" in caplog.messages[-1]
